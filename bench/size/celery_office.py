"""The task of `office.py` on Celery with Redis, a prefetch of 1 and late acknowledgement. As a program, its workers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import redis

from peers.durable.common import free_port, process, python, when_ready
from peers.queues import celery
from size.office import work


def declare(url: str) -> Any:
    app = celery.declare(url).app
    app.conf.worker_prefetch_multiplier = 1
    return app.task(work, name="render", shared=False, lazy=False)


@contextlib.asynccontextmanager
async def serve(folder: Path, workers: int) -> AsyncIterator[Callable[[str, float], Awaitable[object]]]:
    """Yield the function that starts a task."""
    port = free_port()
    url, settings = f"redis://127.0.0.1:{port}", ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder)]
    with (
        process("redis-server", *settings, "--appendonly", "yes", "--appendfsync", "always"),
        redis.Redis("127.0.0.1", port) as client,
    ):
        await when_ready(lambda: asyncio.to_thread(client.ping))
        task = declare(url)
        with task.app, python(__name__, url, str(workers), str(folder)):
            yield lambda name, seconds: asyncio.to_thread(task.delay, name, seconds)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "You're running the worker with superuser")
    os.chdir(sys.argv[3])
    celery.work(declare(sys.argv[1]).app, sys.argv[2], "prefork", "1")
