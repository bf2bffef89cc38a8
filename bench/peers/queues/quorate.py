"""Quorate, with one worker that has metrics and erases ended runs: on three nodes, or on PostgreSQL alone."""

from __future__ import annotations

import collections
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import asyncpg

import quorate.app as q
from peers.durable.common import PATIENCE, free_port, python, when_ready
from peers.queues.common import DATABASE, ORDER, RETENTION_SECONDS, SENDERS, Queue, count
from quorate import __version__
from quorate.testing import ProcessCluster

on_nodes = q.App("tasks")
on_postgres = q.App("shop")
shop = on_postgres.database("shop")


@on_postgres.lifespan
async def resources() -> AsyncIterator[dict[str, Any]]:
    async with asyncpg.create_pool(os.environ[DATABASE], min_size=1, max_size=SENDERS) as pool:
        yield {"shop": pool}


@on_nodes.task(retention=RETENTION_SECONDS)
async def note(cents: int) -> None:
    count()


@on_postgres.task(retention=RETENTION_SECONDS)
async def confirm(cents: int) -> None:
    count()


def worker(app: str, url: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    options = [f"--url={url}", f"--http=127.0.0.1:{free_port()}", "--log-level=error"]
    return python("quorate", "app", "run", app, *options)


def _queue(start: Callable[[], Awaitable[Any]], where: str, syncs: str) -> Queue:
    latest: collections.deque[Any] = collections.deque(maxlen=SENDERS)

    async def enqueue() -> None:
        latest.append(await start())

    async def is_drained() -> bool:
        while latest:
            with contextlib.suppress(q.NoSuchRun):  # it has been erased already
                await latest.pop().result(timeout=PATIENCE, missing="raise")
        return True

    cleans = f"erases a run and its result after {RETENTION_SECONDS:g} s"
    return Queue(f"Quorate {__version__}, {where}", syncs, cleans, enqueue, is_drained)


@contextlib.asynccontextmanager
async def serve(folder: Path, *, in_transaction: bool) -> AsyncIterator[Queue]:
    if not in_transaction:
        with ProcessCluster(3, directory=folder / "nodes") as nodes, worker(f"{__name__}:on_nodes", nodes.url):
            async with on_nodes.connect(nodes.url):
                await when_ready(lambda: note.execute(0))
                yield _queue(lambda: note.start(500), "three nodes", "the start and the end, on two of three nodes")
        return

    async def order() -> Any:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute(ORDER)
            return await shop.send(connection, confirm.start, 500)

    url = os.environ[DATABASE]
    async with asyncpg.create_pool(url, min_size=SENDERS, max_size=SENDERS) as pool:
        await shop.create_tables(pool)
        with worker(f"{__name__}:on_postgres", url):
            async with on_postgres.connect(url):
                await when_ready(lambda: confirm.execute(0))
                yield _queue(order, "PostgreSQL alone", "the row, its relay, the start and the end")
