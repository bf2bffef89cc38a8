"""The part `steps` of `python -m bench tasks`: a transactional step over the same SQL in a plain step.

One PostgreSQL is the team's database, the coordination service and the store. One worker in a process of its own runs
both workflows in turns. Each step inserts a row through asyncpg, and the plain one opens its own transaction for that.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import AsyncIterator
from typing import Any

import asyncpg

import quorate.app as q
from common.output import spread, table
from common.processes import processor_seconds
from peers.durable.common import PATIENCE, when_ready
from peers.queues.common import DATABASE, ORDER, RETENTION_SECONDS, SENDERS
from peers.queues.quorate import worker
from peers.queues.rates import new_database, start_postgres

STEPS = 5

app = q.App("steps")
shop = app.database("shop")


@app.lifespan
async def resources() -> AsyncIterator[dict[str, Any]]:
    async with asyncpg.create_pool(os.environ[DATABASE], min_size=SENDERS, max_size=SENDERS) as pool:
        yield {"shop": pool}


@app.workflow(retention=RETENTION_SECONDS)
class Plain(q.Workflow[int, None]):
    shop: asyncpg.Pool = q.resource()

    async def run(self, steps: int) -> None:
        for _ in range(steps):
            await self.book()

    @q.step
    async def book(self) -> None:
        async with self.shop.acquire() as connection, connection.transaction():
            await connection.execute(ORDER)


@app.workflow(retention=RETENTION_SECONDS)
class Transactional(q.Workflow[int, None]):
    async def run(self, steps: int) -> None:
        for _ in range(steps):
            await self.book()

    @q.step(transaction=shop)
    async def book(self, connection: asyncpg.Connection) -> None:
        await connection.execute(ORDER)


async def load(workflow: Any, callers: int, seconds: float, pid: int) -> tuple[float, float]:
    """Return the microseconds for each step: on the clock, and of the worker's processor time."""
    began, spent, steps = time.perf_counter(), processor_seconds(pid), 0

    async def keep_running() -> None:
        nonlocal steps
        while time.perf_counter() < began + seconds:
            await workflow.at(os.urandom(16).hex(), timeout=PATIENCE).execute(STEPS)
            steps += STEPS

    await asyncio.gather(*(keep_running() for _ in range(callers)))
    return 1e6 * (time.perf_counter() - began) / steps, 1e6 * (processor_seconds(pid) - spent) / steps


async def print_steps(rounds: int, seconds: float) -> None:
    """Print what a step of each kind takes, in runs of several steps."""
    with start_postgres() as server, new_database(server) as url:
        async with asyncpg.create_pool(url, min_size=1) as pool:
            await shop.create_tables(pool)
        with worker(f"{__name__}:app", url) as process:
            async with app.connect(url):

                async def one_round(callers: int) -> list[tuple[float, float]]:
                    return [await load(kind, callers, seconds, process.pid) for kind in (Plain, Transactional)]

                await when_ready(lambda: one_round(1))
                alone = [await one_round(1) for _ in range(rounds)]
                await one_round(SENDERS)
                together = [await one_round(SENDERS) for _ in range(rounds)]
    rows = []
    for label, results, column in (
        ("one caller", alone, 0),
        (f"{SENDERS} callers, at full rate", together, 0),
        ("the same, the worker's processor time", together, 1),
    ):
        pairs = [(plain[column], transactional[column]) for plain, transactional in results]
        medians = [f"{statistics.median(times):,.0f}" for times in zip(*pairs, strict=True)]
        rows.append([label, *medians, spread([transactional / plain for plain, transactional in pairs], ".2f")])
    print(table(["µs for each step", "plain", "transactional", "ratio"], rows), flush=True)
