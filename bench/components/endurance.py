"""Two workers on PostgreSQL alone execute empty tasks at full rate, while dead rows pile up or are vacuumed.

    vacuumed   nothing else runs in the database
    held       another transaction stays open all the time, so that no dead row can be removed

The sender keeps a backlog, and ended tasks are erased after two seconds. The processor time is that of the sender, the
workers and the server, which has its default settings.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable

import asyncpg

from common.output import machine, table
from common.processes import BENCH, database_seconds, processor_seconds
from components import drain_app
from components.drain_app import PATIENCE, WORKERS, app, count_executed, task
from peers.durable.common import process
from peers.queues.common import COUNTER, run
from quorate.testing import PostgresServer

CASES = ("vacuumed", "held")
BATCH_TASKS = 1000
SAMPLES = 10
COLUMNS = ["case", "seconds", "tasks a second", "µs for each", "table, MB", "indexes, MB", "dead rows", "vacuums"]
SIZES = """SELECT pg_table_size(relid) / 1e6, pg_indexes_size(relid) / 1e6, n_dead_tup, autovacuum_count
    FROM pg_stat_user_tables WHERE relname = 'quorate_tasks'"""


async def keep_backlog(backlog: int) -> None:
    sent = count_executed()
    while True:
        if sent - count_executed() < backlog:
            await task.at(timeout=PATIENCE).aenqueue_many([(500,)] * BATCH_TASKS)
            sent += BATCH_TASKS
        else:
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def connect(url: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


async def sample(
    url: str, case: str, options: argparse.Namespace, read_seconds: Callable[[], float]
) -> list[list[str]]:
    rows = []
    async with app.connect(url), connect(url) as observer, connect(url) as other, asyncio.TaskGroup() as group:
        while len(app.running.watcher.table.workers) < WORKERS:
            await asyncio.sleep(0.05)
        if case == "held":
            await other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()")
        sender = group.create_task(keep_backlog(options.backlog))
        began = time.monotonic()
        former = began, count_executed(), read_seconds()
        for number in range(1, SAMPLES + 1):
            await asyncio.sleep(began + options.seconds * number / SAMPLES - time.monotonic())
            present = time.monotonic(), count_executed(), read_seconds()
            seconds, count, used = (new - old for new, old in zip(present, former, strict=True))
            figures = present[0] - began, count / seconds, 1e6 * used / max(count, 1), *await observer.fetchrow(SIZES)
            rows.append([case, *(f"{figure:,.0f}" for figure in figures)])
            print(*rows[-1], sep="\t", file=sys.stderr)
            former = present
        sender.cancel()
    return rows


def measure(case: str, options: argparse.Namespace) -> list[list[str]]:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(PostgresServer())
        command = sys.executable, "-m", "quorate", "app", "run", f"{drain_app.__name__}:app", f"--url={server.url}"
        pids = [os.getpid(), *(stack.enter_context(process(*command, "--log-level=error")).pid for _ in range(WORKERS))]
        return run(
            sample(server.url, case, options, lambda: sum(map(processor_seconds, pids)) + database_seconds(server))
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seconds", type=float, default=600.0, help="the length of each case")
    parser.add_argument("--backlog", type=int, default=10_000, help="how many tasks the sender keeps waiting")
    options = parser.parse_args()
    print(machine(), end="\n\n")
    with tempfile.NamedTemporaryFile() as counter:
        os.environ.update({"PYTHONPATH": str(BENCH), COUNTER: counter.name})
        print(table(COLUMNS, [row for case in options.only for row in measure(case, options)]))
