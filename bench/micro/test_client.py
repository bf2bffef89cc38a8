"""Rounds of 64 awaited requests under pytest-benchmark, to one node without a disk, so that the client's part shows.

pytest bench/micro/test_client.py --benchmark-only
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import quorate
import quorate.aio
from quorate import op

VALUE = b"v" * 100
KEYS = [f"key/{number:012d}" for number in range(64)]
ROUNDS = 20
REQUESTS: dict[str, Callable[[quorate.aio.Client, str], Awaitable[Any]]] = {
    "put": lambda client, key: client.put(key, VALUE),
    "get": lambda client, key: client.get(key),
    "delete": lambda client, key: client.delete(key),
    "transaction": lambda client, key: client.transaction().when(op.exists(key)).then(op.put(key, VALUE)).commit(),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_20_rounds_of_64_requests(benchmark: Any, name: str) -> None:
    async def connect(address: str) -> quorate.aio.Client:
        client = await quorate.aio.connect(f"quorate://{address}")
        await client.put_many(dict.fromkeys(KEYS, VALUE))
        return client

    async def repeat(key: str) -> None:
        for _ in range(ROUNDS):
            await REQUESTS[name](client, key)

    async def rounds() -> None:
        await asyncio.gather(*map(repeat, KEYS))

    loop = asyncio.new_event_loop()
    with quorate.Node("a", members={"a": "127.0.0.1:0"}, durability="memory") as node:
        node.wait_ready(30)
        client = loop.run_until_complete(connect(node.address))
        benchmark(lambda: loop.run_until_complete(rounds()))
        loop.run_until_complete(client.close())
    loop.close()
