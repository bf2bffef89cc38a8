"""Celery on one Redis server, with late acknowledgement. As a program, it is Celery's workers.

It stores no results, sends no events, and prefetches much, as its manual advises for many short tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import warnings
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path
from typing import Any

import redis
from celery import Celery

from peers.durable.common import free_port, process, python, when_ready
from peers.queues.common import SENDERS, Queue, count, fork

SYNCS = {
    "always": "the message, its delivery and its acknowledgement",
    "everysec": "once a second, so a crash of the machine loses tasks",
}


def note(cents: int) -> None:
    count()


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
async def serve(folder: Path, *, fsync: str, workers: int, pool: str, concurrency: int = 1) -> AsyncIterator[Queue]:
    port = free_port()
    url = f"redis://127.0.0.1:{port}"
    settings = {"bind": "127.0.0.1", "port": port, "dir": folder, "save": "", "appendonly": "yes", "appendfsync": fsync}
    command = [str(part) for name, value in settings.items() for part in (f"--{name}", value)]
    with (
        process("redis-server", *command),
        redis.Redis("127.0.0.1", port) as client,
        ThreadPoolExecutor(SENDERS) as threads,
    ):
        await when_ready(lambda: asyncio.to_thread(client.ping))
        task = declare(url)

        async def is_drained() -> bool:
            return not client.exists("celery", "unacked")

        banner = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
        name = f"Celery {version('celery')}, Redis {banner.split('v=')[1].split()[0]} with `appendfsync {fsync}`"
        with task.app, python(__name__, url, str(workers), pool, str(concurrency)):
            yield Queue(
                name, SYNCS[fsync], "the acknowledgement deletes the message; no result",
                lambda: asyncio.wrap_future(threads.submit(task.delay, 500)), is_drained,
            )  # fmt: skip


def work(app: Celery, workers: str, pool: str, concurrency: str) -> None:
    options = [f"--hostname=worker{fork(int(workers))}@bench", f"--pool={pool}", f"--concurrency={concurrency}"]
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=error"]
    app.worker_main(["--quiet", "worker", *options, *quiet])


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "You're running the worker with superuser")
    work(declare(sys.argv[1]).app, *sys.argv[2:])
