"""What the features of production add to a run of three steps: the processor time of a worker with local callers.

All variants take short turns in one process, in changing order, so the machine need not be quiet. A turn lasts until
its messages are delivered and removed. Each ratio is the median of the rounds' own ratios.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from prometheus_client import CollectorRegistry

import quorate.app as q
from common.output import table
from peers.durable.common import PATIENCE
from quorate.testing import PostgresServer, ProcessCluster

CALLERS = 64
RUNS_PER_CALLER = 8
STEPS = 3
QUIET_SECONDS = 0.05
PLAIN = "a plain run"

app, measured, traced = q.App("plain"), q.App("measured"), q.App("traced")
measured.enable_metrics(CollectorRegistry())
measured.middleware(lambda call, proceed: proceed())
traced.enable_tracing(TracerProvider(ParentBased(ALWAYS_OFF)))


def declare(app: q.App, name: str, run_limit: q.Limit | None = None, step_limit: q.Limit | None = None) -> Any:
    @app.workflow(name=name, slots=64, limit=run_limit)
    class Count(q.Workflow[int, int]):
        async def run(self, steps: int) -> int:
            total = 0
            for _ in range(steps):
                total = await self.add(total)
            return total

        @q.step(limit=step_limit)
        async def add(self, total: int) -> int:
            return total + 1

    return Count


Plain = declare(app, "Plain")


@app.workflow(slots=64)
class Parent(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        total: int = await Plain.at(self.id).execute(steps)
        return total


def execute(workflow: Any, **options: Any) -> Callable[[], Awaitable[int]]:
    return lambda: workflow.at(uuid.uuid4().hex, timeout=PATIENCE).execute(STEPS, **options)


async def start_and_wait() -> int:
    run = Plain.at(uuid.uuid4().hex, timeout=PATIENCE)
    await run.start(STEPS)
    total: int = await run.result()
    return total


VARIANTS: dict[str, Callable[[], Awaitable[int]]] = {
    PLAIN: execute(Plain),
    "metrics, and one middleware that does nothing": execute(declare(measured, "Measured")),
    "tracing that samples nothing": execute(declare(traced, "Traced")),
    "a deadline and a group": execute(Plain, deadline=3600, group="tenant"),
    "`start` and `result` in place of `execute`": start_and_wait,
    "a limit that never binds, on each step": execute(
        declare(app, "LimitedSteps", step_limit=app.limit("steps", concurrency=1_000_000))
    ),
    "a limit that never binds, on the run": execute(
        declare(app, "LimitedRun", run_limit=app.limit("runs", concurrency=1_000_000))
    ),
    "a parent that executes it as a child": execute(Parent),
}


async def take_turn(run: Callable[[], Awaitable[int]]) -> float:
    """Return the processor seconds of one run."""

    async def keep_running() -> None:
        for _ in range(RUNS_PER_CALLER):
            assert await run() == STEPS

    started = time.thread_time()
    await asyncio.gather(*(keep_running() for _ in range(CALLERS)))
    while True:
        ended = time.thread_time()
        await asyncio.sleep(QUIET_SECONDS)
        if time.thread_time() - ended < QUIET_SECONDS / 10:
            return (ended - started) / (CALLERS * RUNS_PER_CALLER)


async def measure(url: str, names: Sequence[str], rounds: int) -> dict[str, tuple[float, float]]:
    """Return the microseconds of each variant, and its ratio to the plain run."""
    async with contextlib.AsyncExitStack() as stack:
        for one in app, measured, traced:
            await stack.enter_async_context(one.run(url, ttl=30))
        orders = [random.Random(number).sample(names, len(names)) for number in range(rounds + 1)]
        turns = []
        for order in orders:
            turns += [{name: await take_turn(VARIANTS[name]) for name in order}]
        del turns[0]
    return {
        name: (
            1e6 * statistics.median(turn[name] for turn in turns),
            statistics.median(turn[name] / turn[PLAIN] for turn in turns),
        )
        for name in names
    }


async def print_features(rounds: int, word: str, stores: Sequence[str]) -> None:
    """Print the variants whose names have a word."""
    names, columns = [name for name in VARIANTS if name == PLAIN or word in name], {}
    if "nodes" in stores:
        with ProcessCluster(1) as cluster:
            columns["a node"] = await measure(cluster.url, names, rounds)
    if "postgres" in stores:
        with PostgresServer() as database:
            columns["PostgreSQL alone"] = await measure(database.url, names, rounds)
    # Medians of times come from different rounds, so their quotients would contradict the ratios.
    rows = [[PLAIN, *(f"{column[PLAIN][0]:,.0f} µs" for column in columns.values())]]
    rows += [[name, *(f"{column[name][1]:.2f}×" for column in columns.values())] for name in names if name != PLAIN]
    print(table(["processor time", *columns], rows), end="\n\n", flush=True)
