"""DBOS on PostgreSQL. Workflows run inside their caller, and only those with a limit pass through a queue."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

from dbos import DBOS

from peers.durable.common import CHILDREN, LIMITED, PARENTS, Run, System, held_step, python
from quorate.testing import PostgresServer

POLL_SECONDS = 0.02
"""For a queue, and for the result of a run in it. The default is a second."""


def add(total: int) -> int:
    return total + 1


async def add_async(total: int) -> int:
    return total + 1


def count(steps: int) -> int:
    total = 0
    for _ in range(steps):
        total = add_step(total)
    return total


async def count_async(steps: int) -> int:
    total = 0
    for _ in range(steps):
        total = await add_async_step(total)
    return total


def parent(steps: int) -> int:
    return max(int(count_workflow(steps)) for _ in range(CHILDREN))


async def parent_async(steps: int) -> int:
    children = [await DBOS.start_workflow_async(count_async_workflow, steps) for _ in range(CHILDREN)]
    return max([int(await child.get_result()) for child in children])


async def hold(path: str) -> None:
    await hold_step(path)


# As decorators, these would have no types where DBOS is not installed.
add_step, add_async_step, hold_step = (DBOS.step()(function) for function in (add, add_async, held_step))
count_workflow, count_async_workflow, parent_workflow, parent_async_workflow, hold_workflow = (
    DBOS.workflow()(function) for function in (count, count_async, parent, parent_async, hold)
)


def launch(url: str, executor: str) -> None:
    config = {"name": "runs", "system_database_url": url, "executor_id": executor, "application_version": "1"}
    DBOS(config=config | {"log_level": "ERROR", "enable_otlp": False, "sys_db_pool_size": 64})
    DBOS.launch()


@contextlib.asynccontextmanager
async def serve(program: str, folder: Path) -> AsyncIterator[System]:
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(PostgresServer({"max_connections": 200})).url
        threads = stack.enter_context(ThreadPoolExecutor(64))
        launch(url, "caller")
        stack.callback(DBOS.destroy)

        async def in_thread(steps: int) -> int:
            return int(await asyncio.wrap_future(threads.submit(count_workflow, steps)))

        async def parent_in_thread(steps: int) -> int:
            return int(await asyncio.wrap_future(threads.submit(parent_workflow, steps)))

        async def workloads() -> dict[str, list[Run]]:
            queue = await DBOS.register_queue_async("wide", concurrency=1_000_000, polling_interval_sec=POLL_SECONDS)

            async def through_queue(steps: int) -> int:
                handle = await queue.enqueue_async(count_workflow, steps)
                return int(await handle.get_result(polling_interval_sec=5 * POLL_SECONDS))

            return {LIMITED: [through_queue], PARENTS: [parent_async_workflow, parent_in_thread]}

        async def start_held(paths: list[str]) -> None:
            DBOS.destroy()  # so that only the new process has the runs
            stack.enter_context(python("peers.durable.dbos", url, *paths))

        yield System(
            f"DBOS {version('dbos')}", "each step, in one PostgreSQL server",
            {"async": count_async_workflow, "threads": in_thread}, start_held,
            "the process is started again at once; a takeover needs its Conductor service",
            lambda: stack.enter_context(python("peers.durable.dbos", url)), workloads=workloads,
        )  # fmt: skip


async def work(url: str, *paths: str) -> None:
    launch(url, "worker")
    for path in paths:
        await DBOS.start_workflow_async(hold_workflow, path)
    await asyncio.Future()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
