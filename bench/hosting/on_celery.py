"""The tasks on Celery, with late acknowledgments. It has no async tasks, so each task runs in a child process."""

from __future__ import annotations

import os
from importlib.metadata import version

import redis
from celery import Celery

from hosting.log import URL
from hosting.tasks import FUNCTIONS, PLACES, in_thread

app = Celery("hosting", broker=os.environ[URL])
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
TASKS = {name: app.task(function, name=name) for name, function in {**FUNCTIONS, "on_loop": in_thread}.items()}


def work(name: str) -> None:
    app.worker_main(["worker", f"--hostname={name}@bench", f"--concurrency={PLACES}"])


def prepare() -> tuple[str, str]:
    settings = (
        f"{PLACES} child processes, `task_acks_late`, `task_reject_on_worker_lost`; "
        "the default `visibility_timeout` of an hour"
    )
    return f"Celery {version('celery')}", settings


def enqueue(function: str, name: str, seconds: float) -> None:
    TASKS[function].delay(name, seconds)


def count_open() -> int:
    with redis.Redis.from_url(os.environ[URL]) as client:
        return int(client.llen("celery") + client.hlen("unacked"))
