"""`python -m bench size --queues`: how long tasks wait, in which order they begin, and what a backlog costs."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import heapq
import importlib
import itertools
import random
import shutil
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from common.processes import resident_bytes
from quorate import CallFailed
from size import office
from size.fleet import PATIENCE_SECONDS, Fleet

PARTS: Final = ("waits", "order", "backlog", "drain", "full")
WORKERS: Final = 4
LOAD: Final = 0.6
DURATIONS: Final = (4.0, *[0.1] * 19)
ARRIVALS: Final = 400
SENDERS: Final = 200
TASKS_PER_GROUP: Final = 100
DAY_SECONDS: Final = 86400
ROOM_BYTES_PER_TASK: Final = 2000


class QueueBench:
    """The app of ``office.py`` on one service. Each of ``PARTS`` needs a new one."""

    def __init__(self, folder: Path, url: str, options: argparse.Namespace) -> None:
        self.figures: dict[str, str] = {}
        self._folder = folder
        self._url = url
        self._options = options
        self._begun: dict[str, float] = {}
        """When each task began, in that order."""

    async def measure(self, part: str) -> None:
        shutil.copy(office.__file__, self._folder / "shop.py")
        async with office.app.connect(self._url) as caller:
            self._client = caller.client
            with (
                (self._folder / office.BEGUN).open("a+") as self._notes,
                contextlib.closing(Fleet(self._folder, self._url, caller.watcher.table)) as self._fleet,
            ):
                await self._add_workers(1)
                await getattr(self, f"_measure_{part}")()
                for line in [line for line in self._fleet.log() if line["level"] != "INFO"][:10]:
                    print(line, file=sys.stderr)

    def _note(self, row: str, figure: str) -> None:
        self.figures[row] = figure
        print(f"{row}: {figure}", file=sys.stderr, flush=True)

    async def _add_workers(self, count: int, version: str = "1") -> None:
        for _ in range(count):
            self._fleet.start(version)
        await self._fleet.settle()

    async def _began_at(self, name: str) -> float:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while name not in self._begun:
            if time.monotonic() > deadline:
                raise RuntimeError(f"the task {name} has not begun: {self._fleet.log()[-3:]}")
            await asyncio.sleep(0.05)
            self._begun |= {task: float(moment) for task, moment in map(str.split, self._notes.readlines())}
        return self._begun[name]

    async def _median_wait(self, task: Any, group: str) -> str:
        waits = []
        for name in [f"{group}{number}" for number in range(9)]:
            sent_at = time.time()
            await task.at(group=group).start(name)
            waits.append(await self._began_at(name) - sent_at)
        return f"{1e3 * statistics.median(waits):,.0f} ms"

    async def _measure_waits(self) -> None:
        dice, rate = random.Random(1), LOAD * WORKERS / statistics.mean(DURATIONS)
        durations = dice.sample(DURATIONS * (ARRIVALS // len(DURATIONS)), ARRIVALS)
        arrivals = list(zip(itertools.accumulate(dice.expovariate(rate) for _ in durations), durations, strict=True))
        await self._add_workers(WORKERS - 1)
        waits = {"an ideal queue": _ideal_waits(arrivals), "Quorate": await self._play(office.render.start, arrivals)}
        if self._options.celery:
            async with importlib.import_module("size.celery_office").serve(self._folder, WORKERS) as start:
                waits["Celery"] = await self._play(start, arrivals)
        for name, seconds in waits.items():
            deciles = statistics.quantiles(seconds, n=10)
            self._note(
                f"wait at {LOAD:.0%} load, median / ninth decile: {name}", f"{deciles[4]:.2f} / {deciles[8]:.2f} s"
            )

    async def _play(
        self, start: Callable[[str, float], Awaitable[Any]], arrivals: list[tuple[float, float]]
    ) -> list[float]:
        """Start tasks with these times and durations, and return how long each has waited."""
        self._begun.clear()
        await start("warm-up", 0.0)
        await self._began_at("warm-up")
        zero = time.time() + 2

        async def start_at(moment: float, seconds: float) -> None:
            await asyncio.sleep(zero + moment - time.time())
            await start(str(moment), seconds)

        await asyncio.gather(*itertools.starmap(start_at, arrivals))
        return [await self._began_at(str(moment)) - zero - moment for moment, _ in arrivals]

    async def _measure_order(self) -> None:
        await office.single.pause()
        for name in (names := [str(number) for number in range(200)]):
            await office.render.start(name)
        await office.render.at(priority=1).start("urgent")
        await self._add_workers(1, "2")
        await self._fleet.stop(1)
        await self._fleet.settle()
        await office.single.resume()
        for name in (expected := ["urgent", *names]):
            await self._began_at(name)
        misplaced = sum(one != other for one, other in zip(self._begun, expected, strict=True))
        self._note("of 200 tasks and an urgent one, out of order after a deployment", str(misplaced))

        await office.render.start("long", long_seconds := 30.0)
        busy_until = await self._began_at("long") + long_seconds
        for name in (names := [f"short{number}" for number in range(40)]):
            await office.render.start(name)
        await self._add_workers(1, "2")
        late = [name for name in names if await self._began_at(name) > busy_until]
        self._note("of 40 short tasks, waiting for a busy worker beside an added one", str(len(late)))

    async def _measure_backlog(self) -> None:
        count, fleet = self._options.backlog, self._fleet
        groups = max(count // TASKS_PER_GROUP, 1)
        await office.bulk.pause(office.mail)
        await _start_many(100, lambda number: office.mail.start("paused"))
        await self._measure_takeover("100 tasks")
        memory = self._memory()
        await _start_many(count, lambda number: office.mail.at(group=str(number % groups)).start("paused"))
        await _start_many(count, lambda number: office.ping.at(after=DAY_SECONDS + number).start("delayed"))
        await _start_many(count // 10, lambda number: office.upload.start("limited"))
        self._note("the backlog", f"{count:,} paused in {groups:,} groups, {count:,} delayed, {count // 10:,} limited")
        self._note("the worker that has stored it grows by", f"{self._memory() - memory:.0f} MiB")
        await self._measure_takeover("the backlog")
        used = fleet.processor_seconds()
        await asyncio.sleep(seconds := self._options.idle_seconds)
        self._note("it then idles, share of a core", f"{(fleet.processor_seconds() - used) / seconds:.1%}")
        self._note("wait of a free task in the same queue", await self._median_wait(office.ping, "free"))

    def _memory(self) -> float:
        return max(resident_bytes(process.pid) for process in self._fleet.processes.values()) / 2**20

    async def _measure_takeover(self, backlog: str) -> None:
        self._fleet.kill_oldest()
        used = self._fleet.processor_seconds()
        await self._add_workers(1)
        await asyncio.sleep(self._options.idle_seconds)  # includes what it reads in the background
        figures = f"{self._fleet.processor_seconds() - used:.2f} s, {self._memory():.0f} MiB"
        self._note(f"after a kill, processor time and memory of the next worker: {backlog}", figures)

    async def _measure_drain(self) -> None:
        count = self._options.backlog
        await self._add_workers(1)
        await office.bulk.pause()
        await _start_many(count, lambda number: office.mail.at(group="large").start(str(number)))
        async with _long_transaction(self._url):
            used = self._fleet.processor_seconds()
            await office.bulk.resume()
            self._note(f"wait of a small tenant beside {count:,} tasks", await self._median_wait(office.mail, "small"))
            times = sorted([await self._began_at(str(number)) for number in range(count)])
        tenth = count // 10
        first, last = tenth / (times[tenth] - times[0]), tenth / (times[-1] - times[-1 - tenth])
        self._note("two workers drain them, first / last tenth", f"{first:,.0f} / {last:,.0f} a second")
        self._note("their processor time for each", f"{1e3 * (self._fleet.processor_seconds() - used) / count:.2f} ms")

    async def _measure_full(self) -> None:
        row = "a full store that drains: tasks accepted, completed; size when refusing, at the end"
        if not self._url.startswith("quorate:"):
            self._note(row, "no limit")
            return
        limit, runs = self._options.backlog * ROOM_BYTES_PER_TASK + await self._store_bytes(), []

        async def start_until_refused(sender: int) -> None:
            with contextlib.suppress(CallFailed):
                while True:
                    runs.append(await office.report.start())

        await self._add_workers(1)
        await self._client.set_limits(store_bytes=limit)
        await office.bulk.pause()
        await _start_many(SENDERS, start_until_refused)
        refusing = await self._store_bytes() / limit
        await office.bulk.resume()
        await _start_many(len(runs), lambda number: runs[number].result(timeout=PATIENCE_SECONDS))
        completed = sum([1 async for _ in office.app.runs(office.report, status="completed")])
        at_end = await self._store_bytes() / limit
        self._note(row, f"{len(runs):,}, {completed:,}; {refusing:.0%}, {at_end:.0%} of {limit / 2**20:.0f} MiB")

    async def _store_bytes(self) -> int:
        return int((await self._client.status())["store"]["bytes"])


def _ideal_waits(arrivals: list[tuple[float, float]]) -> list[float]:
    """Return the waits in one shared queue that costs no time."""
    free_at, waits = [0.0] * WORKERS, []
    for moment, seconds in arrivals:
        waits.append(max(free_at[0] - moment, 0.0))
        heapq.heapreplace(free_at, moment + waits[-1] + seconds)
    return waits


async def _start_many(count: int, start: Callable[[int], Awaitable[object]]) -> None:
    numbers = iter(range(count))

    async def send() -> None:
        for number in numbers:
            await start(number)

    await asyncio.gather(*(send() for _ in range(SENDERS)))


@contextlib.asynccontextmanager
async def _long_transaction(url: str) -> AsyncIterator[None]:
    """On PostgreSQL, hold a snapshot, so that no deleted row can be removed."""
    async with contextlib.AsyncExitStack() as stack:
        if url.startswith("postgres"):
            connection = await importlib.import_module("asyncpg").connect(url)
            stack.push_async_callback(connection.close)
            await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()")
        yield
