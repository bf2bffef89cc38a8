"""Hundreds of waits and holds that are interrupted at random points leave nothing behind: by Ctrl-C in threads, and by
cancellation in asyncio. Some interruptions come between two lines of the lock's own code."""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from recipes.waiting import until

INTERRUPTED = """
import json, random, signal, sys, threading, time
import quorate

draw = random.Random(7)
armed = False

def interrupt(number, frame):
    if armed:
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
client = quorate.connect()
lock = client.lock("x", timeout=30.0)
other = quorate.connect()
ended = threading.Event()

def contend():
    theirs = other.lock("x", timeout=30.0)
    while not ended.is_set():
        with theirs:
            time.sleep(draw.random() * 0.001)

rival = threading.Thread(target=contend)
rival.start()
counts = {"interrupted": 0, "whole": 0}
for _ in range(int(sys.argv[1])):
    try:
        armed = True
        signal.setitimer(signal.ITIMER_REAL, 0.0001 + draw.random() * 0.002)
        with lock:
            assert lock.held
            # Not a `while`: an interruption at its jump back can skip all handlers.
            sum(draw.random() for _ in range(draw.randrange(20)))
        armed = False
        counts["whole"] += 1
    except KeyboardInterrupt:
        armed = False
        counts["interrupted"] += 1
    finally:
        armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)
ended.set()
rival.join()
deadline = time.monotonic() + 20
while lock.holders() or lock.waiters():
    assert time.monotonic() < deadline, (lock.holders(), lock.waiters())
counts["held"] = lock.held
print(json.dumps(counts))
client.close()
other.close()
"""


def test_interrupted_threads_leave_no_holder_or_waiter(one_node: quorate.Node) -> None:
    url = f"{url_of(one_node)}/interrupted/"
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, "500"], env={**os.environ, "QUORATE_URL": url}, capture_output=True,
        text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert counts["interrupted"] + counts["whole"] == 500
    assert counts["interrupted"] > 50
    assert not counts["held"]


@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_cancelled_tasks_leave_no_holder_or_waiter(one_node: quorate.Node, way: str) -> None:
    draw = random.Random(11)
    ends = {"cancelled": 0, "whole": 0}

    async def work(client: Any) -> None:
        async with client.lock("x", timeout=60.0) as lock:
            assert lock.held
            await asyncio.sleep(draw.random() * 0.0005)

    async def cut_short(client: Any) -> None:
        task = asyncio.create_task(work(client))
        await asyncio.sleep(draw.random() * 0.02)
        task.cancel()
        try:
            await task
            ends["whole"] += 1
        except asyncio.CancelledError:
            ends["cancelled"] += 1

    async def test() -> None:
        client: Any
        if way == "embedded":
            client = quorate.aio.Client(one_node.client()._core)
        else:
            client = await quorate.aio.connect(url_of(one_node))
        async with client:
            client = client.namespace(f"cancelled-{way}/")
            for _ in range(25):
                await asyncio.gather(*(cut_short(client) for _ in range(20)))
            lock = client.lock("x", timeout=30.0)
            while await lock.holders() or await lock.waiters():
                await asyncio.sleep(0.01)
            async with lock:
                assert lock.held

    asyncio.run(asyncio.wait_for(test(), 120))
    assert sum(ends.values()) == 500
    assert ends["cancelled"] > 50


def test_block_that_is_interrupted_at_its_end_releases_the_lock(threads: quorate.Client) -> None:
    lock = threads.lock("x")
    lock.__enter__()

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    holders = lock._holders
    lock._holders = Interrupted(holders, interrupted)  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        lock.__exit__(None, None, None)
    lock._holders = holders
    assert not lock.held
    until(lambda: not lock.holders())


class Interrupted:
    """The holders of a lock, with a KeyboardInterrupt at the begin of the release."""

    def __init__(self, holders: Any, leave: Any) -> None:
        self._holders = holders
        self.leave = leave

    def __getattr__(self, name: str) -> Any:
        return getattr(self._holders, name)
