"""What idle time, requests, tasks and changes of membership cost in fleets of several sizes."""

from __future__ import annotations

import argparse
import asyncio
import functools
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from common.output import table
from fleet.meter import Cost
from fleet.program import PATIENCE, queue, task
from fleet.workers import SERVICES, WITHOUT_SLOTS, Workers, new_app, wait_until_executed

IDLE_SECONDS = 5.0
"""The period of a worker's slowest frequent check."""
ENQUEUE_SECONDS = 2.0
REQUESTS = {"call": (25, "a call to a new key"), "workflow": (4, "a workflow of two steps")}
"""How many requests each worker makes in ``IDLE_SECONDS``. A hundred workers must not saturate two cores.

In a shorter time, that check would run in some workers and not in others, and outweigh the requests.
"""
BACKLOG = 500
ENQUEUES_PER_SECOND = 150
AFTERMATH_SECONDS = 0.5
CALM_SECONDS = 3.0
"""Connections stay alert for this long after their last use."""
PARTS = ("requests", "membership", "tasks")
FIGURES = {"processor time, ms": ",.2f", "Python calls": ",.0f", "messages": ",.1f", "wake-ups": ",.1f"}


def combine(function: Callable[[Any], float], costs: Iterable[Cost]) -> Cost:
    return Cost(*map(function, zip(*costs, strict=True)))


class Pass:
    """Measures each row once. Rows other than the first are net of what the same workers cost when idle."""

    def __init__(self, workers: Workers, counts_calls: bool, profiles: str | None) -> None:
        self.rows: dict[str, Cost] = {}
        self._workers, self._counts_calls, self._profiles = workers, counts_calls, profiles
        self._size = len(workers.pipes)
        self._idle: dict[str, Cost] = {}

    async def _measure(self, label: str, action: Callable[[], Awaitable[Any]]) -> dict[str, tuple[Cost, float]]:
        print(f"{time.strftime('%X')} {self._size} workers: {label}", file=sys.stderr)
        file = self._profiles and f"{self._profiles}-{self._size}-{label}"
        return await self._workers.measure(action, counts_calls=self._counts_calls, profile_file=file)

    async def _net(self, label: str, action: Callable[[], Awaitable[Any]], count: int = 1) -> dict[str, Cost]:
        costs = (await self._measure(label, action)).items()
        return {name: cost.minus(self._idle[name].times(seconds)).times(1 / count) for name, (cost, seconds) in costs}

    async def idle(self) -> None:
        costs = await self._measure("idle", lambda: asyncio.sleep(IDLE_SECONDS))
        self._idle = {name: cost.times(1 / seconds) for name, (cost, seconds) in costs.items()}
        self.rows["an idle worker, each second"] = combine(statistics.median, self._idle.values())

    async def requests(self) -> None:
        async def request(kind: str, count: int) -> None:
            await asyncio.gather(self._workers.ask("request", kind, count, IDLE_SECONDS), asyncio.sleep(IDLE_SECONDS))

        for kind, (count, title) in REQUESTS.items():
            costs = await self._net(kind, functools.partial(request, kind, count), count * self._size)
            self.rows[f"{title}, in the whole fleet"] = combine(sum, costs.values())

    async def membership(self) -> None:
        async def change(step: Callable[[str], Awaitable[None]]) -> None:
            await step("guest")
            await asyncio.sleep(AFTERMATH_SECONDS)

        for verb, step in ("joins", self._workers.start), ("leaves", self._workers.stop):
            costs = await self._net(verb, functools.partial(change, step))
            self.rows[f"a worker {verb}, in all the others"] = combine(sum, costs.values())

        async def visit() -> None:
            # With a full share, the guest would take slots from every worker of a small fleet.
            await change(functools.partial(self._workers.start, weight=WITHOUT_SLOTS))
            await change(self._workers.stop)

        costs = await self._net("visits", visit)
        self.rows["a worker joins and leaves, in one that keeps its slots"] = combine(statistics.median, costs.values())

    async def tasks(self) -> None:
        async def drain() -> None:
            await queue.resume()
            await wait_until_executed()

        async def enqueue_at(delay: float) -> None:
            await asyncio.sleep(delay)
            await task.at(timeout=PATIENCE).aenqueue()

        async def enqueue_steadily() -> None:
            await asyncio.gather(*(enqueue_at(number / ENQUEUES_PER_SECOND) for number in range(count)))
            await wait_until_executed()

        await queue.pause()
        await task.at(timeout=PATIENCE).aenqueue_many([()] * BACKLOG)
        costs = await self._net("backlog", drain, BACKLOG)
        self.rows["a task of a backlog, in the whole fleet"] = combine(sum, costs.values())
        count = int(ENQUEUES_PER_SECOND * ENQUEUE_SECONDS)
        costs = await self._net("enqueue", enqueue_steadily, count)
        self.rows[f"`enqueue` at {ENQUEUES_PER_SECOND} a second, in the whole fleet"] = combine(sum, costs.values())


async def measure_size(workers: Workers, parts: list[str], profiles: str | None) -> dict[str, Cost]:
    await workers.ask("connect_to_all")
    for kind, (count, _) in REQUESTS.items():  # the first requests fill caches
        await workers.ask("request", kind, count, 0.0)
    await asyncio.sleep(CALM_SECONDS)
    timed, counted = passes = [Pass(workers, counts_calls, profiles) for counts_calls in (False, True)]
    for part in "idle", *parts:
        for one in passes:
            await getattr(one, part)()
    return {title: cost._replace(calls=counted.rows[title].calls) for title, cost in timed.rows.items()}


async def report(service: str, options: argparse.Namespace) -> None:
    columns, owners = [], []
    parts = [part for part in PARTS if part in options.only]
    async with new_app(service) as workers:
        for size in options.workers:
            await workers.start(*(f"w{number}" for number in range(len(workers.pipes), size)))
            columns.append(await measure_size(workers, parts, options.profiles and f"{options.profiles}/{service}"))
            owners.append(str(len({claim.worker for claim in workers.table.claims["Order"].values()})))
    for index, (figure, form) in enumerate(FIGURES.items()):
        rows = [[title, *(f"{column[title][index]:{form}}" for column in columns)] for title in columns[0]]
        if not index:
            rows.append(["workers that own runs of the workflow", *owners])
        head = [f"{SERVICES[service]}: {figure}", *(f"{size} workers" for size in options.workers)]
        print(table(head, rows), end="\n\n", flush=True)
