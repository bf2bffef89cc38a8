"""A queue of DBOS with the limit of ``limited.py``. As a program, it is one of the queue's workers."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time

from dbos import DBOS, DBOSClient

from peers.durable.common import python
from peers.durable.dbos import POLL_SECONDS, launch
from peers.durable.limited import PLACES, STEP_SECONDS
from quorate.testing import PostgresServer


async def ask() -> tuple[float, float]:
    started = time.monotonic()
    await asyncio.sleep(STEP_SECONDS)
    return started, time.monotonic()


async def run() -> tuple[float, float]:
    times: tuple[float, float] = await ask_step()
    return times


ask_step, workflow = DBOS.step()(ask), DBOS.workflow(name="run")(run)


async def drain(workers: int, runs: int) -> list[tuple[float, float]]:
    """Enqueue runs, then start the workers, and return when each step began and ended."""
    with PostgresServer({"max_connections": 400}) as database, contextlib.ExitStack() as stack:
        launch(database.url, "setup")
        await DBOS.register_queue_async("model", concurrency=PLACES, polling_interval_sec=POLL_SECONDS)
        DBOS.destroy()
        client = DBOSClient(system_database_url=database.url)
        stack.callback(client.destroy)
        options = {"queue_name": "model", "workflow_name": "run", "app_version": "1"}
        handles = [client.enqueue(options) for _ in range(runs)]
        for number in range(workers):
            stack.enter_context(python("peers.durable.dbos_queue", database.url, f"worker {number}"))
        return [tuple(handle.get_result()) for handle in reversed(handles)]


async def work(url: str, name: str) -> None:
    launch(url, name)
    await asyncio.Future()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
