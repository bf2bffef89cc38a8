"""Temporal's development server on a SQLite file. The worker runs inside the caller, which allows eager starts."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from common.private_network import require_isolation
from peers.durable.common import System, free_port, held_step, process, python, until, when_ready

LIMIT = timedelta(minutes=10)


async def add(total: int) -> int:
    return total + 1


async def hold(path: str) -> None:
    await held_step(path, activity.heartbeat)


class Count:
    async def run(self, steps: int, is_local: bool) -> int:
        total, execute = 0, workflow.execute_local_activity if is_local else workflow.execute_activity
        for _ in range(steps):
            total = await execute(add, total, start_to_close_timeout=LIMIT)
        return total


class Held:
    async def run(self, path: str) -> None:
        await workflow.execute_activity(
            hold, path, start_to_close_timeout=LIMIT, heartbeat_timeout=timedelta(seconds=1),
            retry_policy=RetryPolicy(initial_interval=timedelta(milliseconds=10)),
        )  # fmt: skip


# As decorators, these would have no types where the SDK is not installed.
for function in add, hold:
    activity.defn(function)
for cls in Count, Held:
    workflow.run(cls.run)
    workflow.defn(cls)


def create_worker(client: Any, queue: str) -> Any:
    return Worker(
        client, task_queue=queue, workflows=[Count, Held], activities=[add, hold],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )  # fmt: skip


@contextlib.asynccontextmanager
async def serve(program: str, folder: Path) -> AsyncIterator[System]:
    require_isolation("Temporal")
    port = free_port()
    server = f"server start-dev --headless --ip 127.0.0.1 --port {port} --log-level never --disable-config-file"
    server += " --sqlite-pragma journal_mode=WAL --sqlite-pragma synchronous=FULL"
    for setting in "system.enableEagerWorkflowStart", "system.enableActivityEagerExecution":
        server += f" --dynamic-config-value {setting}=true"
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(process(program, *server.split(), f"--db-filename={folder}/temporal.db"))
        client = await when_ready(lambda: Client.connect(f"127.0.0.1:{port}"))
        await stack.enter_async_context(create_worker(client, "count"))

        async def count(is_local: bool, steps: int) -> int:
            options = {"id": uuid.uuid4().hex, "task_queue": "count", "request_eager_start": True}
            return int(await client.execute_workflow(Count.run, args=[steps, is_local], **options))

        async def start_held(paths: list[str]) -> None:
            marks = [folder / name for name in "ab"]
            for mark in marks:
                stack.enter_context(python("peers.durable.temporal", str(port), str(mark)))
            await until(lambda: all(mark.exists() for mark in marks))
            for path in paths:
                await client.start_workflow(Held.run, path, id=path, task_queue="held")

        version = subprocess.check_output([program, "--version"], text=True).partition("Server ")[2].partition(",")[0]
        yield System(
            f"Temporal {version}", "one SQLite file; local activities only together, at the run's end",
            {"local activities": functools.partial(count, True), "activities": functools.partial(count, False)},
            start_held, "a second worker, after a heartbeat timeout of 1 s",
        )  # fmt: skip


async def work(port: str, mark: str) -> None:
    async with create_worker(await Client.connect(f"127.0.0.1:{port}"), "held"):
        Path(mark).touch()
        await asyncio.Future()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
