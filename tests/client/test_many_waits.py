"""Thousands of waits of one client, which must not block the write that ends them, nor outlive their callers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from unittest import mock

import pytest

import quorate
import quorate.aio
from node.clusters import free_sockets, until
from quorate.api.aio_node import client_of

WATCHES = 10_000
LOCKS = 6_000


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    (listener,) = free_sockets(1)
    members = {"a": f"127.0.0.1:{listener.getsockname()[1]}"}
    with quorate.Node("a", members=members, listen=listener, durability="memory") as node:
        node.wait_ready(30)
        yield f"quorate://{node.address}?timeout=60"


@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_canceled_waits_are_withdrawn(way: str) -> None:
    async def body(node: quorate.Node) -> None:
        url = f"quorate://{node.address}?timeout=60"
        async with client_of(node) if way == "embedded" else quorate.aio.connect(url) as client:
            await client.put("begin", b"")
            watches = [client.watch(f"key/{number}") for number in range(300)]
            waiting = [asyncio.ensure_future(watch.next(3600)) for watch in watches]
            while node.status()["queues"]["parked"] < len(waiting):
                await asyncio.sleep(0.01)
            for task in waiting[1:150]:
                task.cancel()
            for watch in watches[150:]:
                await watch.close()
            await asyncio.wait(waiting[1:])
            until(lambda: node.status()["queues"]["parked"] == 1, 60)
            await client.put("key/0", b"v")
            assert (await waiting[0]).value == b"v"

    with (
        mock.patch("quorate.api.watch.POLL_SECONDS", 3600.0),
        quorate.Node("a", members={"a": "127.0.0.1:0"}, durability="memory") as node,
    ):
        node.wait_ready(30)
        asyncio.run(body(node))


@pytest.mark.slow
def test_ten_thousand_watches_leave_room_for_writes(url: str) -> None:
    async def body() -> None:
        async with await quorate.aio.connect(url) as client, await quorate.aio.connect(url) as other:
            begun = await client.put("begin", b"")
            watches = [client.watch(f"key/{number}", revision=begun) for number in range(WATCHES)]
            waiting = [asyncio.ensure_future(watch.next(120)) for watch in watches]
            while (await other.status())["queues"]["parked"] < WATCHES:
                await asyncio.sleep(0.05)
            await client.put("key/7", b"v", timeout=5)
            event = await waiting[7]
            assert event is not None
            assert event.key == b"key/7"
            assert not waiting[8].done()
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)

    asyncio.run(body())


@pytest.mark.slow
def test_thousands_of_tasks_get_a_lock_in_turn(url: str) -> None:
    async def body() -> None:
        async with await quorate.aio.connect(url) as client, await quorate.aio.connect(url) as other:
            acquired = 0

            async def work() -> None:
                nonlocal acquired
                async with client.lock("lock", timeout=120):
                    acquired += 1

            held = client.lock("lock")
            await held.acquire()
            tasks = [asyncio.ensure_future(work()) for _ in range(LOCKS)]
            while (await other.status())["queues"]["parked"] < LOCKS:
                await asyncio.sleep(0.05)
            await held.release(timeout=5)
            while acquired < 100:
                await asyncio.sleep(0.01)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            async with client.lock("lock", timeout=60) as last:
                assert await last.waiters() == [], "canceled tasks are still in the queue"

    asyncio.run(body())
