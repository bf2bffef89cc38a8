"""Dramatiq on one Redis server that syncs every write. As a program, it is Dramatiq's workers.

It stores no results, and has only the middleware for retries. Workers prefetch much and poll often. With
``pool=gevent``, their threads are greenlets, as under `dramatiq-gevent`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import sys
import threading
from collections.abc import AsyncIterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import AsyncIO, Retries

from peers.durable.common import python
from peers.queues.common import NOTES, Queue, fork, in_threads, processor_seconds_of
from peers.queues.redis_server import CLEANS, SYNCS, start_redis

POLL_MS = 20
PREFETCH = 128


def declare(url: str, kind: str) -> Any:
    """Return the actor of a new broker."""
    broker = RedisBroker(url=url, middleware=[Retries(), AsyncIO()] if kind == "async" else [Retries()])
    return dramatiq.actor(NOTES[kind], actor_name="note", broker=broker)


@contextlib.asynccontextmanager
async def serve(
    folder: Path, *, kind: str, workers: int, pool: str, concurrency: int, backlog: int = 0
) -> AsyncIterator[Queue]:
    async with start_redis(folder, "always") as server:
        actor = declare(server.url, kind)
        send = functools.partial(actor.send, 500)

        async def is_drained() -> bool:
            return not server.client.exists("dramatiq:default.msgs")

        seconds = await processor_seconds_of(in_threads([send] * backlog))
        launcher = ["gevent.monkey", "--module"] if pool == "gevent" else []
        arguments = [__name__, server.url, kind, str(workers), str(concurrency)]
        with actor.broker.client, python(*launcher, *arguments, dramatiq_queue_prefetch=str(PREFETCH)):
            name = f"Dramatiq {version('dramatiq')}, {server.name}"
            yield Queue(name, SYNCS["always"], CLEANS, send, is_drained, is_blocking=True, backlog_seconds=seconds)


def work(url: str, kind: str, workers: str, concurrency: str) -> None:
    with contextlib.suppress(ImportError):
        asyncio.set_event_loop_policy(importlib.import_module("uvloop").EventLoopPolicy())
    fork(int(workers))
    dramatiq.Worker(declare(url, kind).broker, worker_timeout=POLL_MS, worker_threads=int(concurrency)).start()
    threading.Event().wait()


if __name__ == "__main__":
    work(*sys.argv[1:])
