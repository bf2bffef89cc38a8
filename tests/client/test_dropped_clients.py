"""A client that is dropped without close() releases its descriptors and threads, as a file does."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import free_sockets, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="descriptors and threads are counted in /proc")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    (listener,) = free_sockets(1)
    members = {"a": f"127.0.0.1:{listener.getsockname()[1]}"}
    with quorate.Node("a", members=members, listen=listener, durability="memory") as node:
        node.wait_ready(30)
        yield f"quorate://{node.address}?timeout=20"


def resources() -> tuple[int, int, int]:
    """Count the descriptors, native threads and Python threads of this process."""
    gc.collect()
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task")), threading.active_count()


def use_lock(client: Any) -> None:
    with client.lock("lock"):
        pass


def use_queue(client: Any) -> None:
    jobs = client.queue("jobs")
    jobs.put(b"1")
    jobs.get().ack()


USES: dict[str, Callable[[Any], object]] = {
    "put": lambda client: client.put("k", b"v"),
    "lock": use_lock,
    "queue": use_queue,
    "callback": lambda client: (client.on_state(print), client.get("k")),
    "watch": lambda client: client.watch("k").next(0.01),
    "session": lambda client: client.session().close(),
    "ring": lambda client: client.ring("ring"),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("kind", ["remote", "local"])
def test_dropped_client_is_collected(url: str, kind: str, use: str) -> None:
    def once() -> None:
        USES[use](quorate.connect(url) if kind == "remote" else quorate.local())

    once()  # some resources are created once per process and stay
    before = resources()
    for _ in range(3):
        once()
    assert until(lambda: all(now <= then for now, then in zip(resources(), before, strict=True)), 20)


def test_dropped_asyncio_client_is_collected_while_its_loop_runs(url: str) -> None:
    async def body() -> None:
        async def once() -> None:
            client = await quorate.aio.connect(url)
            await client.put("k", b"v")
            async with client.lock("lock"):
                pass

        await once()
        before = resources()
        for _ in range(3):
            await once()
        for _ in range(400):
            if all(now <= then for now, then in zip(resources(), before, strict=True)):
                return
            await asyncio.sleep(0.05)
        pytest.fail(f"the process has {resources()}, and had {before}")

    asyncio.run(body())
