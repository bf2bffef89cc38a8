"""The tasks on Procrastinate. Unlike in `peers/queues`, its settings are the defaults, and not the fastest ones."""

from __future__ import annotations

import logging
import os
from importlib.metadata import version

import procrastinate

from hosting.log import URL
from hosting.tasks import FUNCTIONS, PLACES

app = procrastinate.App(
    connector=procrastinate.PsycopgConnector(conninfo=f"{os.environ[URL]}?target_session_attrs=read-write")
)
TASKS = {name: app.task(name=name)(function) for name, function in FUNCTIONS.items()}


async def retry_stalled(timestamp: int) -> None:
    """Retry the jobs of dead workers. Procrastinate's manual asks for such a task in production."""
    for job in await app.job_manager.get_stalled_jobs():
        await app.job_manager.retry_job(job)


app.periodic(cron="* * * * *")(app.task(queueing_lock="retry_stalled")(retry_stalled))


def work(name: str) -> None:
    logging.basicConfig(format="%(asctime)s %(message)s")
    app.run_worker(name=name, concurrency=PLACES)


def prepare() -> tuple[str, str]:
    app.open()
    app.schema_manager.apply_schema()
    settings = f"`concurrency={PLACES}`, `target_session_attrs=read-write`; a task retries stalled jobs every minute"
    return f"Procrastinate {version('procrastinate')}", settings


def enqueue(function: str, name: str, seconds: float) -> None:
    TASKS[function].defer(name=name, seconds=seconds)


def count_open() -> int:
    return sum(len(list(app.job_manager.list_jobs(status=status))) for status in ("todo", "doing"))
