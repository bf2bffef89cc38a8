"""`DistributedLock`, with acquire() and release() by key, in several processes and threads.

Some tests cover the typical faults of implementations that keep their locks in a dictionary."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.errors import ConfigError, InvalidArgument, LockLost, NotHappened, Rejected
from recipes.waiting import until

WORKER = """
import pathlib, quorate
lock, counter = quorate.DistributedLock(), pathlib.Path({counter!r})
for _ in range({rounds}):
    token = lock.acquire("counter", 60)
    found = int(counter.read_text())
    counter.write_text(str(found + 1))
    assert lock.held("counter") and token > 0
    lock.release("counter")
lock.close()
"""


@pytest.fixture
def url(one_node: quorate.Node, request: pytest.FixtureRequest) -> str:
    return f"{url_of(one_node)}/{request.node.name}/"


@pytest.fixture
def lock(url: str) -> Iterator[quorate.DistributedLock]:
    with quorate.DistributedLock(url) as distributed_lock:
        yield distributed_lock


def test_lock_is_acquired_and_released_by_key(lock: quorate.DistributedLock) -> None:
    token = lock.acquire("k")
    assert lock.held("k")
    assert not lock.held("other")
    lock.release("k")
    assert not lock.held("k")
    assert lock.acquire("k") > token
    lock.release("k")


def test_two_processes_exclude_each_other(url: str, tmp_path: Path) -> None:
    counter = tmp_path / "counter"
    counter.write_text("0")
    code = WORKER.format(counter=str(counter), rounds=50)
    workers = [subprocess.Popen([sys.executable, "-c", code], env={**os.environ, "QUORATE_URL": url}) for _ in range(2)]
    try:
        assert [worker.wait(120) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    assert counter.read_text() == "100"


def test_concurrent_first_acquisitions_of_a_key_exclude_each_other(lock: quorate.DistributedLock) -> None:
    # With a dictionary, two threads that find no lock for a new key may each create one, and both hold it.
    inside: set[str] = set()
    overlaps: list[str] = []
    barrier = threading.Barrier(8)

    def work() -> None:
        for number in range(12):
            barrier.wait(60)  # all threads use the same new key at once
            key = f"new-{number}"
            lock.acquire(key, 60)
            if key in inside:
                overlaps.append(key)
            inside.add(key)
            inside.discard(key)
            lock.release(key)

    workers = [threading.Thread(target=work) for _ in range(8)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(60)
    assert not any(worker.is_alive() for worker in workers)
    assert overlaps == []


def test_release_keeps_the_lock_for_a_waiter(lock: quorate.DistributedLock) -> None:
    # With a dictionary, a release may delete the lock for which another thread waits. A third thread then creates a
    # new one.
    lock.acquire("k")
    order: list[str] = []
    first = threading.Thread(target=lambda: (lock.acquire("k", 60), order.append("waiter"), hold.wait(60)))
    hold = threading.Event()
    first.start()
    until(lambda: lock._client.lock("k").waiters())
    lock.release("k")
    gc.collect()
    until(lambda: order)
    with pytest.raises(NotHappened):
        lock.acquire("k", 0)
    hold.set()
    first.join(20)
    assert order == ["waiter"]


def test_release_needs_the_holder_or_its_token(lock: quorate.DistributedLock, url: str) -> None:
    with pytest.raises(Rejected, match="not held by this caller"):
        lock.release("k")
    token = lock.acquire("k")
    refused: list[Exception] = []

    def other(*arguments: Any) -> None:
        try:
            lock.release("k", *arguments)
        except Rejected as error:
            refused.append(error)

    for arguments in ((), (token + 1,)):
        thread = threading.Thread(target=other, args=arguments)
        thread.start()
        thread.join(20)
    assert len(refused) == 2
    with quorate.DistributedLock(url) as elsewhere, pytest.raises(Rejected, match="not held"):
        elsewhere.release("k", token)
    assert lock.held("k")
    thread = threading.Thread(target=other, args=(token,))  # any thread with the token may release
    thread.start()
    thread.join(20)
    assert not lock.held("k")
    with pytest.raises(Rejected):
        lock.release("k")


def test_acquisition_that_times_out_raises_not_happened(lock: quorate.DistributedLock, url: str) -> None:
    lock.acquire("k")
    with quorate.DistributedLock(url) as other:
        for timeout in (0, 0.02):
            with pytest.raises(NotHappened, match="holding since"):
                other.acquire("k", timeout)
        with pytest.raises(Rejected, match="already held by this caller"):
            lock.acquire("k")
        lock.release("k")
        assert other.acquire("k", 20)


def test_lost_lock_is_reported_by_its_release(lock: quorate.DistributedLock) -> None:
    token = lock.acquire("k")
    lock._client.lock("k").force_release("deploy")
    with pytest.raises(LockLost, match="deploy"):
        lock.release("k")
    assert lock.acquire("k") > token
    lock._client.lock("k").force_release("deploy")
    until(lambda: not lock.held("k"))
    assert lock.acquire("k", 20)  # the lost lock does not prevent a new acquisition
    lock.release("k")


def test_missing_url_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORATE_URL", raising=False)
    for kind in (quorate.DistributedLock, quorate.aio.DistributedLock):
        with pytest.raises(ConfigError, match=r"quorate up.*quorate\.local\(\)"):
            kind()
        with pytest.raises(InvalidArgument):
            kind("quorate://127.0.0.1:7400", lease=0)


def test_asyncio_version_behaves_the_same(url: str) -> None:
    async def test() -> None:
        async with quorate.aio.DistributedLock(url) as lock:
            inside: list[int] = []

            async def work() -> None:
                for _ in range(5):
                    await lock.acquire("k", 60)
                    inside.append(1)
                    await asyncio.sleep(0)
                    assert len(inside) == 1
                    inside.pop()
                    await lock.release("k")

            await asyncio.gather(*(work() for _ in range(8)))
            token = await lock.acquire("k")
            assert lock.held("k")

            async def other(*arguments: Any) -> None:
                await lock.release("k", *arguments)

            other_context = contextvars.Context()  # the context of a task that the holder did not start
            with pytest.raises(Rejected, match="not held"):
                await other_context.run(asyncio.create_task, other())
            with pytest.raises(NotHappened):
                await asyncio.create_task(acquire_at_once(lock))
            await other_context.run(asyncio.create_task, other(token))
            with pytest.raises(Rejected):
                await lock.release("k")

    async def acquire_at_once(lock: Any) -> None:
        await lock.acquire("k", 0)

    asyncio.run(test())
