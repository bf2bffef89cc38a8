"""Components over services with default settings."""

from __future__ import annotations

import asyncio

import pytest

import quorate.app as q
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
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


def test_enqueued_tasks_run_once_also_those_that_wake_the_relay(plain_url: str) -> None:
    async def main() -> None:
        shop, names = Shop(concurrency=8), [str(number) for number in range(150)]
        async with shop.app.connect(plain_url):
            await shop.work.at(timeout=PATIENCE).aenqueue_many((name,) for name in names)
        async with shop.app.run(plain_url) as running:
            await until(lambda: len(shop.begun), len(names))
            await until(lambda: running.client.count(prefix="incoming/"), 0)
            await asyncio.to_thread(shop.work.at(timeout=PATIENCE).enqueue, "late")
            await until(lambda: sorted(shop.begun), sorted([*names, "late"]))

    asyncio.run(main())
