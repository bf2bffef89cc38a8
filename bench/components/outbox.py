"""The part `outbox` of `python -m bench tasks`: from a commit to its task, also beside a million rows of another task.

One PostgreSQL with fsync is the team's database, the coordination service and the store. The worker and the sender
share this process, so the rates are those of one core.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import statistics
import time
from typing import Any

import quorate.app as q
from common.output import table
from common.processes import resident_bytes
from quorate.testing import PostgresServer

IDLE_SECONDS = 3.0

app = q.App("outbox")
shop = app.database("shop")
began: asyncio.Queue[float] = asyncio.Queue()


@app.task
async def note() -> None:
    began.put_nowait(time.perf_counter())


@app.task(where=["gpu"])
async def render() -> None: ...


async def latency(pool: Any, count: int, pause: float) -> str:
    """Return the median time from the start of a commit to the first line of its task."""
    times = []
    for _ in range(count):
        await asyncio.sleep(pause * (1 + random.random() / 5))
        async with pool.acquire() as connection, connection.transaction():
            await shop.send(connection, note.start)
            committing = time.perf_counter()
        times.append(await began.get() - committing)
    return f"{1000 * statistics.median(times):.1f} ms"


async def direct_latency(count: int) -> str:
    times = []
    for _ in range(count):
        await asyncio.sleep(0.01)
        starting = time.perf_counter()
        await note.start()
        times.append(await began.get() - starting)
    return f"{1000 * statistics.median(times):.1f} ms"


async def cost(count: int, start: Any) -> str:
    """Return the rate of tasks, and the processor time that this process spends on each."""
    wall, processor = await start(), time.process_time()
    for _ in range(count):
        await began.get()
    seconds, spent = time.perf_counter() - wall, time.process_time() - processor
    return f"{count / seconds:,.0f} a second, {1e6 * spent / count:.0f} µs each"


async def measure(server: PostgresServer, tasks: int, rows: int) -> list[list[str]]:
    import asyncpg

    async def in_one_transaction() -> float:
        async with pool.acquire() as connection, connection.transaction():
            for _ in range(tasks):
                await shop.send(connection, note.start)
        return time.perf_counter()

    async def directly() -> float:
        async def start_some() -> None:
            for _ in range(tasks // 100):
                await note.start()

        callers.extend(asyncio.create_task(start_some()) for _ in range(100))
        return time.perf_counter()

    async def idle_statements() -> str:
        statements: list[Any] = []
        connections = [await pool.acquire() for _ in range(pool.get_size())]
        with contextlib.ExitStack() as stack:
            for connection in connections:
                stack.enter_context(connection.query_logger(statements.append))
                await pool.release(connection)
            await asyncio.sleep(1.2)
            statements.clear()
            await asyncio.sleep(IDLE_SECONDS)
        return f"{sum('quorate_outbox' in statement.query for statement in statements) / IDLE_SECONDS:.1f}"

    callers: list[asyncio.Task[None]] = []
    async with asyncpg.create_pool(server.url) as pool:
        await shop.create_tables(pool)
        async with app.run(server.store_url(), provide={"shop": pool}, ttl=60):
            await note.execute()
            await began.get()
            results = [
                ["`start()` → first line, without the outbox", await direct_latency(100)],
                ["commit → first line, busy", await latency(pool, 100, 0.01)],
                ["commit → first line, idle", await latency(pool, 12, 1.2)],
                ["queries a second of an idle relay", await idle_statements()],
                ["tasks from a backlog of rows", await cost(tasks, in_one_transaction)],
                ["tasks from 100 callers of start()", await cost(tasks, directly)],
            ]
            await asyncio.gather(*callers)
            memory = resident_bytes(os.getpid())
            async with pool.acquire() as connection, connection.transaction():
                await shop.send(connection, render.start)
                await connection.execute(
                    "INSERT INTO quorate_outbox (id, app, component, receiver, method, sent_at, format, message) "
                    "SELECT n, app, component, n::text::bytea, method, sent_at, format, message FROM quorate_outbox, "
                    "generate_series(2, $1) n WHERE component = 'render'",
                    rows,
                )
            # No worker may execute these tasks, but this one moves them from the outbox to their queue.
            beside = f"while {rows:,} rows of another task move to their queue"
            results.append([f"commit → first line, busy, {beside}", await latency(pool, 100, 0.01)])
            results.append(["more memory meanwhile", f"{(resident_bytes(os.getpid()) - memory) / 1e6:.1f} MB"])
            left = await pool.fetchval("SELECT count(*) FROM quorate_outbox WHERE component = 'render'")
            results.append(["rows moved meanwhile", f"{rows - left:,}"])
    return results


async def measure_outbox(tasks: int, rows: int) -> None:
    """Print the delays of the outbox, its rate with a backlog of ``tasks``, and what other ``rows`` cost."""
    with PostgresServer() as server:
        print(table(["outbox", ""], await measure(server, tasks, rows)))
