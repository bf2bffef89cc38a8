"""Procrastinate on PostgreSQL. As a program, it is Procrastinate's workers.

Its pool is in autocommit mode and does not check connections, which saves three round trips for each statement. Workers
poll often, which under load is cheaper than a notification for each job.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import AsyncIterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import procrastinate
from psycopg_pool import AsyncConnectionPool

from peers.durable.common import python
from peers.queues.common import DATABASE, NOTES, ORDER, SENDERS, Queue, fork, run

POLL_SECONDS = 0.02


@contextlib.asynccontextmanager
async def connect(connections: int, kind: str) -> AsyncIterator[tuple[Any, Any]]:
    """Yield an open app and its pool."""
    app = procrastinate.App(connector=procrastinate.PsycopgConnector())
    app.task(name="note")(NOTES[kind])
    url, settings = os.environ[DATABASE], {"autocommit": True}
    async with AsyncConnectionPool(url, min_size=connections, kwargs=settings, open=False) as pool:
        await pool.wait()
        async with app.open_async(pool):
            yield app, pool


@contextlib.asynccontextmanager
async def serve(
    folder: Path, *, kind: str, workers: int, concurrency: int, in_transaction: bool = False
) -> AsyncIterator[Queue]:
    async with connect(SENDERS, kind) as (app, pool):
        await app.schema_manager.apply_schema_async()
        task = app.tasks["note"]

        async def order() -> None:
            async with pool.connection() as connection, connection.transaction():
                await connection.execute(ORDER)
                await task.configure(connection=connection).defer_async(cents=500)

        async def is_drained() -> bool:
            async with pool.connection() as connection:
                return not await (await connection.execute("SELECT 1 FROM procrastinate_jobs LIMIT 1")).fetchall()

        with python(__name__, str(workers), str(concurrency), kind):
            yield Queue(
                f"Procrastinate {version('procrastinate')}", "the job, its fetch and its end",
                "the end deletes the job; no result", order if in_transaction else lambda: task.defer_async(cents=500),
                is_drained,
            )  # fmt: skip


async def work(concurrency: int, kind: str) -> None:
    async with connect(min(concurrency, 4), kind) as (app, _):
        await app.run_worker_async(
            concurrency=concurrency, delete_jobs="successful", listen_notify=False,
            fetch_job_polling_interval=POLL_SECONDS,
        )  # fmt: skip


if __name__ == "__main__":
    logging.getLogger("procrastinate").setLevel(logging.ERROR)  # it warns of an app in the main module
    fork(int(sys.argv[1]))
    run(work(int(sys.argv[2]), sys.argv[3]))
