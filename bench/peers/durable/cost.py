"""The part `cost` of `python -m bench workflows`: the processor time of a plain run, also over another build.

Each build is a process with a worker and local callers, and has a node of its own, whose time is not counted. The
builds take short turns, so the machine need not be quiet. Each ratio is the median of the rounds' own ratios.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
import uuid

import quorate.app as q
from common.output import table
from common.processes import MAIN, child, receive, send
from peers.durable.common import PATIENCE
from quorate.testing import ProcessCluster

CALLERS = 64
RUNS_PER_CALLER = 8
ROWS = {1: "one step", 3: "three steps"}

app = q.App("cost")


@app.workflow(slots=64)
class Count(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        total = 0
        for _ in range(steps):
            total = await self.add(total)
        return total

    @q.step
    async def add(self, total: int) -> int:
        return total + 1


async def take_turns() -> None:
    """For each number of steps on the standard input, print the microseconds of one run."""

    async def keep_running(steps: int) -> None:
        for _ in range(RUNS_PER_CALLER):
            assert await Count.at(uuid.uuid4().hex, timeout=PATIENCE).execute(steps) == steps

    with ProcessCluster(1) as cluster:
        async with app.run(cluster.url, ttl=30):
            while line := await asyncio.to_thread(sys.stdin.readline):
                began = time.process_time()
                await asyncio.gather(*(keep_running(int(line)) for _ in range(CALLERS)))
                print(1e6 * (time.process_time() - began) / (CALLERS * RUNS_PER_CALLER), flush=True)


def print_cost(rounds: int, before: str | None) -> None:
    """Print the time of this build, and of the build in the Python ``before``."""
    rows = []
    with contextlib.ExitStack() as stack:
        pythons = [sys.executable, before] if before else [sys.executable]
        builds = [stack.enter_context(child([MAIN, "workflows", "--take-turns"], python)) for python in pythons]

        def one_round(steps: int) -> list[float]:
            times = []
            for build in builds:
                send(build, steps)
                times.append(receive(build))
            return times

        for steps, label in ROWS.items():
            one_round(steps)  # warms up
            turns = [one_round(steps) for _ in range(rounds)]
            cells = [f"{statistics.median(times):,.0f}" for times in zip(*turns, strict=True)]
            if before:
                ratios = [now / earlier for now, earlier in turns]
                cells.append(f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
            rows.append([label, *cells])
    head = ["processor time of a plain run", "µs", *(["µs before", "over before"] if before else [])]
    print(table(head, rows), end="\n\n", flush=True)
