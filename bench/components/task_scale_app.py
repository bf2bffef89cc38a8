"""The app of `python -m bench task-scale`, and the loads on it. It also runs on Quorate 0.10."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Literal, NamedTuple

import quorate.app as q
from common.processes import family_seconds
from peers.durable.common import until
from peers.queues.common import COUNTER, RETENTION_SECONDS, SENDERS, note_async, run
from peers.queues.costs import ARRIVALS_PER_SECOND

PATIENCE = 600.0
LEASE_SECONDS = 30
STARTS_AT_ONCE = 12
"""More would starve the store, which shares the machine, until their requests time out."""
CALM_SECONDS = 3.0
"""The checks that follow a start or a large enqueue end within this time."""
WARM_UP_TASKS = 200
PAUSE_SECONDS = 1.0
"""A worker sees a pause within this time."""

app = q.App("scale")
queue = app.queue("default", concurrency=8)
task = app.task(retention=RETENTION_SECONDS)(note_async)


class Sample(NamedTuple):
    microseconds: float
    rate: float


def work(url: str, counter: str) -> None:
    async def serve() -> None:
        async with app.run(url, ttl=LEASE_SECONDS):
            await asyncio.Future()

    os.environ[COUNTER] = counter
    os.setsid()  # like the servers; Linux may give all processes of one session a single share of the processor
    run(serve())


class Loads:
    """Starts workers, and measures them. Each load leaves the app at rest."""

    def __init__(self, stack: contextlib.ExitStack, url: str) -> None:
        self.idle_share = 0.0
        """The cores that all processes use at rest. The processor times of tasks are net of it."""
        self._stack, self._url = stack, url
        self._counter = stack.enter_context(tempfile.NamedTemporaryFile()).name  # noqa: SIM115
        self._enqueued = 0
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__, "quorate.app.running", "asyncpg", "uvloop"])

    def _count_executed(self) -> int:
        return os.stat(self._counter).st_size

    async def grow(self, size: int) -> None:
        """Start workers until there are so many, and warm them up."""
        workers = app.running.watcher.table.workers
        while (goal := min(len(workers) + STARTS_AT_ONCE, size)) > len(workers):
            for _ in range(goal - len(workers)):
                process = self._context.Process(target=work, args=(self._url, self._counter))
                process.start()
                self._stack.callback(process.join)
                self._stack.callback(process.kill)
            await until(lambda: len(workers) >= goal)
        await self.burst(WARM_UP_TASKS)

    async def rest(self, seconds: float) -> None:
        """Measure ``idle_share``."""
        await asyncio.sleep(CALM_SECONDS)
        spent = family_seconds()
        await asyncio.sleep(seconds)
        self.idle_share = (family_seconds() - spent) / seconds

    async def burst(self, count: int) -> Sample:
        """Enqueue tasks with one call, and execute all."""

        async def enqueue_and_wait() -> None:
            await self._enqueue(count)
            await self._wait_for_ends()

        return await self._measure(enqueue_and_wait)

    async def trickle(self, seconds: float) -> Sample:
        """Enqueue single tasks at a steady rate, so that most workers are idle."""

        async def enqueue_at(number: int) -> None:
            await asyncio.sleep(number / ARRIVALS_PER_SECOND)
            self._enqueued += 1
            await task.at(timeout=PATIENCE).aenqueue(0)

        async def enqueue_and_wait() -> None:
            await asyncio.gather(*map(enqueue_at, range(round(seconds * ARRIVALS_PER_SECOND))))
            await self._wait_for_ends()

        return await self._measure(enqueue_and_wait)

    async def fill(self, count: int, groups: int) -> None:
        """Pause the queue, and let at least so many tasks wait. The new ones are spread over the groups."""
        await queue.pause()
        await asyncio.sleep(PAUSE_SECONDS)
        numbers = range(self._enqueued, self._count_executed() + count)
        shares = (numbers[first::groups] for first in range(min(groups, len(numbers))))

        async def send() -> None:
            for share in shares:
                await self._enqueue(len(share), str(share[0] % groups))

        await asyncio.gather(*(send() for _ in range(SENDERS)))

    async def drain(self, count: int) -> Sample:
        """Resume the queue until so many of its tasks have been executed."""

        async def resume_and_pause() -> None:
            total = self._count_executed() + count
            await queue.resume()
            async with asyncio.timeout(PATIENCE):
                while self._count_executed() < total:
                    await asyncio.sleep(0.01)
            await queue.pause()

        return await self._measure(resume_and_pause)

    async def _enqueue(self, count: int, group: str | None = None) -> None:
        self._enqueued += count
        await task.at(group=group, timeout=PATIENCE).aenqueue_many((0,) for _ in range(count))

    async def _wait_for_ends(self) -> None:
        async with asyncio.timeout(PATIENCE):
            while self._count_executed() < self._enqueued or await _has_runs("running"):
                await asyncio.sleep(0.01)
        assert self._count_executed() == self._enqueued, "a task has run twice"

    async def _measure(self, load: Callable[[], Awaitable[None]]) -> Sample:
        """Return the rate during a load, and the processor time until its tasks are erased."""
        spent, began, earlier = family_seconds(), time.monotonic(), self._count_executed()
        await load()
        rate = (self._count_executed() - earlier) / (time.monotonic() - began)
        async with asyncio.timeout(PATIENCE):
            await asyncio.sleep(RETENTION_SECONDS)
            while await _has_runs("completed"):
                await asyncio.sleep(0.25)
        seconds = family_seconds() - spent - self.idle_share * (time.monotonic() - began)
        return Sample(1e6 * seconds / (self._count_executed() - earlier), rate)


async def _has_runs(status: Literal["running", "completed"]) -> bool:
    return bool([run async for run in app.runs(task, status=status, limit=1)])


@contextlib.asynccontextmanager
async def connect(url: str) -> AsyncIterator[Loads]:
    with contextlib.ExitStack() as stack:
        async with app.connect(url):
            yield Loads(stack, url)
