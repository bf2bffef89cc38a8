"""PgQueuer on PostgreSQL, through asyncpg. As a program, it is PgQueuer's workers.

It has its recommended settings for autovacuum, and the durability `balanced`: jobs are synced, and their log is not.
It accepts only async functions, so a plain one runs in `asyncio.to_thread`, as its error message advises.

Its trigger sends a notification for each change, and PostgreSQL commits such transactions one at a time. So it is
also measured with the trigger disabled and workers that poll often, which its manual does not offer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Any
from unittest import mock

import asyncpg
from pgqueuer import Queries, QueueManager

from peers.durable.common import python
from peers.queues.common import (
    DATABASE,
    ORDER,
    RETENTION_SECONDS,
    Queue,
    fork,
    note,
    note_async,
    open_pool,
    processor_seconds_of,
    run,
)

POLL_INTERVAL = timedelta(seconds=0.02)


async def in_thread(job: Any) -> None:
    await asyncio.to_thread(note, int(job.payload))


async def on_loop(job: Any) -> None:
    await note_async(int(job.payload))


@contextlib.asynccontextmanager
async def serve(
    folder: Path,
    *,
    kind: str,
    workers: int,
    batch: int,
    has_trigger: bool,
    in_transaction: bool = False,
    backlog: int = 0,
) -> AsyncIterator[Queue]:
    async with open_pool() as pool:
        with mock.patch.dict(os.environ, PGQUEUER_DURABILITY="balanced"):
            queries = Queries.from_asyncpg_pool(pool)
        await queries.install()
        await queries.optimize_autovacuum()
        if not has_trigger:
            await pool.execute("ALTER TABLE pgqueuer DISABLE TRIGGER USER")
        assert await pool.fetchval("SELECT relpersistence = 'u' FROM pg_class WHERE relname = 'pgqueuer_log'")

        async def order() -> None:
            async with pool.acquire() as connection, connection.transaction():
                await connection.execute(ORDER)
                await Queries.from_asyncpg_connection(connection).enqueue("note", b"500")

        async def is_drained() -> bool:
            return not await pool.fetch("SELECT 1 FROM pgqueuer LIMIT 1")

        async def is_erased() -> bool:
            return not await pool.fetch("SELECT 1 FROM pgqueuer_log LIMIT 1")

        seconds = 0.0
        if backlog:
            seconds = await processor_seconds_of(queries.enqueue(["note"] * backlog, [b"500"] * backlog, [0] * backlog))
            await pool.execute("ANALYZE pgqueuer")
        name = f"PgQueuer {version('pgqueuer')}{'' if has_trigger else ', polling, without its trigger'}"
        with python(__name__, kind, str(workers), str(batch), "listen" if has_trigger else "poll"):
            yield Queue(
                name, "the job; its fetch and its end, in batches",
                f"the end deletes the job; the log is emptied every {RETENTION_SECONDS:g} s; no result",
                order if in_transaction else lambda: queries.enqueue("note", b"500"), is_drained,
                backlog_seconds=seconds, is_erased=is_erased,
            )  # fmt: skip


async def keep_log_empty() -> None:
    queries = Queries.from_asyncpg_connection(await asyncpg.connect(os.environ[DATABASE]))
    while True:
        await asyncio.sleep(RETENTION_SECONDS)
        await queries.clear_queue_log()


async def work(number: int, kind: str, batch: int, wake: str) -> None:
    manager = QueueManager(Queries.from_asyncpg_connection(await asyncpg.connect(os.environ[DATABASE])))
    manager.entrypoint("note")(on_loop if kind == "async" else in_thread)
    manager.min_dequeue_poll_interval = POLL_INTERVAL
    settings = {"dequeue_timeout": POLL_INTERVAL} if wake == "poll" else {}
    await asyncio.gather(manager.run(batch_size=batch, **settings), *([keep_log_empty()] if number == 0 else []))


if __name__ == "__main__":
    run(work(fork(int(sys.argv[2])), sys.argv[1], int(sys.argv[3]), sys.argv[4]))
