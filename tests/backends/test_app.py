"""Components over services with default settings."""

from __future__ import annotations

import asyncio

import pytest

import quorate.app as q
from backends.servers import CONSUL, PATIENCE, Cluster, Unavailable

app = q.App("defaults")


@app.sharded()
class Greeter(q.Component[str]):
    @q.call
    async def greet(self) -> str:
        return f"hello {self.key}"


async def greet(url: str) -> str:
    async with app.run(url):
        return await Greeter.at("anna", timeout=PATIENCE).greet()


def test_single_worker_serves_all_keys(service_url: str) -> None:
    assert asyncio.run(greet(service_url)) == "hello anna"


def test_worker_uses_consuls_shortest_lease() -> None:
    try:
        cluster = Cluster(CONSUL, 1)
    except Unavailable as reason:
        pytest.skip(str(reason))
    with cluster:
        assert asyncio.run(greet(cluster.url)) == "hello anna"
