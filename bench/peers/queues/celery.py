"""Celery on one Redis server, with late acknowledgement. As a program, it is Celery's workers.

It stores no results, sends no events, and prefetches much, as its manual advises for many short tasks.
"""

from __future__ import annotations

import contextlib
import os
import sys
import warnings
from collections.abc import AsyncIterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

from celery import Celery

from peers.durable.common import python
from peers.queues.common import SENDERS, Queue, fork, note
from peers.queues.redis_server import CLEANS, SYNCS, start_redis


def declare(url: str) -> Any:
    """Return the task of a new app."""
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]  # these would take precedence over the URL
    app = Celery("tasks", broker=url)
    app.conf.update(
        task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True, worker_prefetch_multiplier=64,
        worker_enable_remote_control=False, broker_pool_limit=SENDERS,
    )  # fmt: skip
    return app.task(note, name="note", shared=False, lazy=False)


@contextlib.asynccontextmanager
async def serve(
    folder: Path, *, kind: str, fsync: str, workers: int, pool: str, concurrency: int = 1
) -> AsyncIterator[Queue]:
    assert kind == "plain", "Celery has no async tasks"
    async with start_redis(folder, fsync) as server:
        task = declare(server.url)

        async def is_drained() -> bool:
            return not server.client.exists("celery", "unacked")

        with task.app, python(__name__, server.url, str(workers), pool, str(concurrency)):
            name = f"Celery {version('celery')}, {server.name}"
            yield Queue(name, SYNCS[fsync], CLEANS, lambda: task.delay(500), is_drained, is_blocking=True)


def work(app: Celery, workers: str, pool: str, concurrency: str) -> None:
    options = [f"--hostname=worker{fork(int(workers))}@bench", f"--pool={pool}", f"--concurrency={concurrency}"]
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=error"]
    app.worker_main(["--quiet", "worker", *options, *quiet])


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "You're running the worker with superuser")
    work(declare(sys.argv[1]).app, *sys.argv[2:])
