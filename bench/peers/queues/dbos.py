"""A queue of DBOS, whose workflow has no step. As a program, it is the queue's workers.

Senders call its SQL function through asyncpg, which spares them SQLAlchemy. The library has no retention of its own, so
one worker deletes the ended workflows.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator
from importlib.metadata import version
from pathlib import Path

from dbos import DBOS

from peers.durable.common import python, when_ready
from peers.queues.common import DATABASE, NOTES, ORDER, RETENTION_SECONDS, Queue, fork, open_pool

POLL_SECONDS = 0.02
ENQUEUE = "SELECT dbos.enqueue_workflow('note', 'tasks', ARRAY['500'::json], app_version => '1')"
UNFINISHED = "SELECT 1 FROM dbos.workflow_status WHERE status <> 'SUCCESS' LIMIT 1"


@contextlib.asynccontextmanager
async def serve(folder: Path, *, workers: int, kind: str, concurrency: int) -> AsyncIterator[Queue]:
    async with open_pool() as pool:

        async def order() -> None:
            async with pool.acquire() as connection, connection.transaction():
                await connection.execute(ORDER)
                await connection.fetchval(ENQUEUE)

        async def is_drained() -> bool:
            return not await pool.fetch(UNFINISHED)

        async def find_queue() -> None:
            assert await pool.fetch("SELECT 1 FROM dbos.queues"), "the workers have not registered the queue"

        with python(__name__, str(workers), kind, str(concurrency)):
            await when_ready(find_queue)
            cleans = f"deletes the ended workflows and their results every {RETENTION_SECONDS:g} s"
            yield Queue(f"DBOS {version('dbos')}", "the workflow, its dequeue and its end", cleans, order, is_drained)


def work(workers: int, kind: str, concurrency: int) -> None:
    number = fork(workers)
    DBOS.workflow(name="note")(NOTES[kind])
    config = {"name": "tasks", "system_database_url": os.environ[DATABASE], "executor_id": f"worker {number}"}
    DBOS(config=config | {"application_version": "1", "log_level": "ERROR", "enable_otlp": False})
    DBOS.launch()
    DBOS.register_queue("tasks", worker_concurrency=concurrency, polling_interval_sec=POLL_SECONDS)
    while True:
        time.sleep(RETENTION_SECONDS)
        if number == 0 and (ended := DBOS.list_workflows(status="SUCCESS", load_input=False, load_output=False)):
            DBOS.delete_workflows([workflow.workflow_id for workflow in ended])


if __name__ == "__main__":
    work(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
