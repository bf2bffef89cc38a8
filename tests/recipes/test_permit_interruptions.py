"""Ctrl-C and cancellations leave nothing behind: at random points with a rival, and at each point of a block."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import subprocess
import sys
import types
from collections.abc import Callable
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from recipes import interrupt_each_point

INTERRUPTED = """
import json, random, signal, sys, threading, time
import quorate
from quorate.client.flow import run

what, wanted = sys.argv[1], int(sys.argv[2])
draw = random.Random(7)
armed = False

def interrupt(number, frame):
    if armed:
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
client, other = quorate.connect(), quorate.connect()

def maker(client):
    if what == "rwlock":
        lock = client.rwlock(what, timeout=30.0)
        return lambda: lock.write()
    if what == "semaphore":
        pool = client.semaphore(what, 2, timeout=30.0)
        return lambda: pool.acquire(2)
    if what == "election":
        chief = client.election(what, timeout=30.0)
        return lambda: chief.campaign(b"me")
    lock = client.sticky_lock(what, timeout=30.0)
    return lambda: lock

ours, theirs = maker(client), maker(other)
ended = threading.Event()

def contend():
    while not ended.is_set():
        with theirs():
            time.sleep(draw.random() * 0.001)
        time.sleep(draw.random() * 0.002)

rival = threading.Thread(target=contend)
rival.start()
counts = {"interrupted": 0, "whole": 0}
within = 0.002  # adapts to the speed of the machine, so that interruptions come during the calls
while counts["interrupted"] < wanted:
    try:
        armed = True
        signal.setitimer(signal.ITIMER_REAL, 0.00001 + draw.random() * within)
        with ours() as held:
            assert held.held
            # Not a `while`: an interruption at its jump back can skip all handlers.
            sum(draw.random() for _ in range(draw.randrange(20)))
        armed = False
        counts["whole"] += 1
        within *= 0.95
    except KeyboardInterrupt:
        armed = False
        counts["interrupted"] += 1
        within *= 1.1
    finally:
        armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)
ended.set()
rival.join()
core = client._core
name = core.prefix + what.encode()
most = 1 if what == "sticky" else 0  # the last holder keeps a sticky lock
deadline = time.monotonic() + 20
while True:
    found = run(core.backend.permit(name, 10, 20.0))
    if not found or (found.holders <= most and not found.waiters):
        break
    assert time.monotonic() < deadline, found
    time.sleep(0.005)
with quorate.connect() as third, maker(third)() as held:
    assert held.held
print(json.dumps(counts))
client.close()
other.close()
"""


@pytest.mark.parametrize("recipe", ["rwlock", "semaphore", "election", "sticky"])
def test_interrupted_calls_leave_no_holder_or_waiter(one_node: quorate.Node, recipe: str) -> None:
    url = f"{url_of(one_node)}/interrupted/"
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, recipe, "60"],
        env={**os.environ, "QUORATE_URL": url}, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert counts["interrupted"] == 60


@pytest.mark.parametrize(("kind", "ending"), interrupt_each_point.CASES)
def test_an_interruption_at_each_point_leaves_nothing(one_node: quorate.Node, kind: str, ending: str) -> None:
    url = f"{url_of(one_node)}/each-point-{kind}-{ending}/"
    done = subprocess.run(
        [sys.executable, interrupt_each_point.__file__, kind, ending],
        env={**os.environ, "QUORATE_URL": url}, capture_output=True, text=True, timeout=550, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > (50 if kind == "session" else 100)


@pytest.mark.parametrize("recipe", ["rwlock", "semaphore", "election", "sticky"])
def test_cancelled_tasks_leave_no_holder_or_waiter(one_node: quorate.Node, recipe: str) -> None:
    draw = random.Random(5)
    ends = {"cancelled": 0, "whole": 0}
    inside = 0

    def maker(client: quorate.aio.Client) -> Callable[[], Any]:
        options: dict[str, Any] = {"timeout": 60.0}
        if recipe == "rwlock":
            return lambda: client.rwlock(recipe, **options).write()
        if recipe == "semaphore":
            return lambda: client.semaphore(recipe, 2, **options).acquire(2)
        if recipe == "election":
            return lambda: client.election(recipe, **options).campaign(b"me")
        lock = client.sticky_lock(recipe, **options)
        return lambda: lock

    async def work(make: Callable[[], Any]) -> None:
        nonlocal inside
        async with make() as held:
            inside += 1
            assert inside == 1, "two tasks are inside"
            try:
                assert held.held
                await asyncio.sleep(draw.random() * 0.0005)
            finally:
                inside -= 1

    async def cut_short(make: Callable[[], Any]) -> None:
        task = asyncio.create_task(work(make))
        await asyncio.sleep(draw.random() * 0.01)
        task.cancel()
        try:
            await task
            ends["whole"] += 1
        except asyncio.CancelledError:
            ends["cancelled"] += 1

    async def main() -> None:
        async with quorate.aio.connect(f"{url_of(one_node)}/cancelled/") as client:
            make = maker(client)
            for _ in range(10):
                await asyncio.gather(*(cut_short(make) for _ in range(15)))
            core = client._core
            most = 1 if recipe == "sticky" else 0  # the last holder keeps a sticky lock
            for _ in range(10_000):
                permit = await client._runner.run(core.backend.permit(core.prefix + recipe.encode(), 100, 20.0))
                if permit is None or (permit.holders <= most and not permit.waiters):
                    break
                await asyncio.sleep(0.002)
            else:
                pytest.fail(f"left behind: {permit}")
            other = quorate.aio.connect(f"{url_of(one_node)}/cancelled/")
            async with other as third, maker(third)() as held:
                assert held.held

    asyncio.run(asyncio.wait_for(main(), 120))
    assert sum(ends.values()) == 150
    assert ends["cancelled"] > 0


@types.coroutine
def cancel_at(wait: int, coroutine: Any) -> Any:
    """Run a coroutine, and cancel its task at the wait with this number."""
    error = None
    for count in itertools.count(1):
        try:
            future = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration:
            return
        if count == wait:
            asyncio.current_task().cancel()
        try:
            error = yield future
        except BaseException as thrown:
            error = thrown


@pytest.mark.parametrize("kind", ["candidate", "group", "item", "double_barrier", "partitions", "service", "session"])
def test_a_cancellation_at_each_wait_leaves_nothing(one_node: quorate.Node, kind: str) -> None:
    url = f"{url_of(one_node)}/each-wait-{kind}/"
    make, _ = interrupt_each_point.BLOCKS[kind]

    async def consume(partition: Any) -> None:
        await partition.wait()

    async def use(client: quorate.aio.Client) -> None:
        block = client.partitions("x", 1, consume) if kind == "partitions" else make(client)
        async with await block if kind == "item" else block as handle:
            if kind == "candidate":
                await handle.wait()
            elif kind == "session":
                await client.put("x", b"", session=handle)
            await asyncio.sleep(0)

    async def is_canceled(client: quorate.aio.Client, wait: int) -> bool:
        async def run() -> None:
            await cancel_at(wait, use(client))

        if kind == "item":
            await client.queue("x").put(b"work")
        task = asyncio.create_task(run())
        with contextlib.suppress(asyncio.CancelledError):
            await task
        return task.cancelled()

    async def main(observer: quorate.Client) -> int:
        async with quorate.aio.connect(url, timeout=60) as client:
            wait = 1
            while await is_canceled(client.namespace(f"{wait}/"), wait):
                check = interrupt_each_point.wait_until_nothing_remains
                await asyncio.to_thread(check, observer.namespace(f"{wait}/"), kind, f"wait {wait}")
                wait += 1
            return wait - 1

    with quorate.connect(url, timeout=60) as observer:
        assert asyncio.run(main(observer)) > 0
