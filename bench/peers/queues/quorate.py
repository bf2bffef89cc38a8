"""Quorate, with workers that have metrics and erase ended runs: on nodes, or on PostgreSQL alone.

With ``send=start``, a backlog waits in a paused queue. With ``send=enqueue``, it waits for the workers to start.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import quorate.app as q
from common.processes import stop
from peers.durable.common import PATIENCE, free_port, python, until, when_ready
from peers.queues.common import (
    DATABASE,
    NOTES,
    ORDER,
    RETENTION_SECONDS,
    SENDERS,
    Queue,
    open_pool,
    processor_seconds_of,
)
from quorate.testing import ProcessCluster

CONCURRENCY = 512
NARROW_CONCURRENCY = 8

direct = q.App("tasks")
narrow = q.App("narrow")
with_outbox = q.App("shop")
shop = with_outbox.database("shop")
direct.queue("default", concurrency=CONCURRENCY)
narrow.queue("default", concurrency=NARROW_CONCURRENCY)
with_outbox.queue("default", concurrency=CONCURRENCY)
TASKS = {
    (app, kind): app.task(retention=RETENTION_SECONDS)(function)
    for app in (direct, narrow, with_outbox)
    for kind, function in NOTES.items()
}


@with_outbox.lifespan
async def resources() -> AsyncIterator[dict[str, Any]]:
    async with open_pool(min_size=1) as pool:
        yield {"shop": pool}


def worker(app: str, url: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    options = [f"--url={url}", f"--http=127.0.0.1:{free_port()}", "--log-level=error"]
    return python("quorate", "app", "run", app, *options)


async def _wait_for_workers(app: q.App, count: int) -> None:
    await until(lambda: len(app.running.watcher.table.workers) == count)


async def _start_many(task: Any, count: int) -> None:
    numbers = iter(range(count))

    async def keep_starting() -> None:
        for _ in numbers:
            await task.at(timeout=PATIENCE).start(500)

    await asyncio.gather(*(keep_starting() for _ in range(4 * SENDERS)))


@contextlib.asynccontextmanager
async def serve(
    folder: Path, *, kind: str, workers: int, send: str, nodes: int = 0, backlog: int = 0, is_narrow: bool = False
) -> AsyncIterator[Queue]:
    app, app_name = (with_outbox, "with_outbox") if send == "outbox" else (direct, "direct")
    label = "outbox" if send == "outbox" else f"`{send}`"
    if is_narrow:
        app, app_name, label = narrow, "narrow", f"`concurrency={NARROW_CONCURRENCY}`"
    task, url, seconds = TASKS[app, kind], os.environ[DATABASE], 0.0

    async def order() -> None:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute(ORDER)
            await shop.send(connection, task.start, 500)

    async def is_drained() -> bool:
        return not [run async for run in app.runs(task, status="running", limit=1)]

    async def is_erased() -> bool:
        return not [run async for run in app.runs(task, status="completed", limit=1)]

    async with contextlib.AsyncExitStack() as stack:
        if nodes:
            url = stack.enter_context(ProcessCluster(nodes, directory=folder / "nodes")).url
        if send == "outbox":
            pool = await stack.enter_async_context(open_pool())
            await shop.create_tables(pool)
        await stack.enter_async_context(app.connect(url))
        if backlog and send == "enqueue":
            with worker(f"{__name__}:{app_name}", url) as first:  # the app exists, as it does in production
                await _wait_for_workers(app, 1)
                await asyncio.to_thread(stop, first)
            seconds = await processor_seconds_of(task.at(timeout=PATIENCE).aenqueue_many([(500,)] * backlog))
        for _ in range(workers):
            stack.enter_context(worker(f"{__name__}:{app_name}", url))
        if not backlog:
            await when_ready(lambda: task.execute(0))
        elif send == "start":
            await _wait_for_workers(app, workers)
            await app.queues["default"].pause()
            seconds = await processor_seconds_of(_start_many(task, backlog))
            await app.queues["default"].resume()
        place = {0: "PostgreSQL alone", 1: "one node", 3: "three nodes"}[nodes]
        syncs = "the task; its claim and its end, in batches"
        enqueue = {"start": lambda: task.start(500), "enqueue": lambda: task.aenqueue(500), "outbox": order}[send]
        yield Queue(
            f"Quorate, {place}, {label}",
            f"{syncs}, on two of three nodes" if nodes == 3 else syncs,
            f"erases a run and its result after {RETENTION_SECONDS:g} s", enqueue, is_drained,
            backlog_seconds=seconds, is_erased=is_erased,
        )  # fmt: skip
