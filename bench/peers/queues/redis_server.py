"""One Redis server with an append-only file, for Celery and Dramatiq."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import redis

from peers.durable.common import free_port, process, when_ready

SYNCS = {
    "always": "the message, its delivery and its acknowledgement",
    "everysec": "once a second, so a crash of the machine loses tasks",
}
CLEANS = "the acknowledgement deletes the message; no result"


class RedisServer(NamedTuple):
    name: str
    url: str
    client: redis.Redis


@contextlib.asynccontextmanager
async def start_redis(folder: Path, fsync: str, port: int | None = None) -> AsyncIterator[RedisServer]:
    port = port or free_port()
    settings = {"bind": "127.0.0.1", "port": port, "dir": folder, "save": "", "appendonly": "yes", "appendfsync": fsync}
    command = [str(part) for name, value in settings.items() for part in (f"--{name}", value)]
    with process("redis-server", *command), redis.Redis("127.0.0.1", port) as client:
        version = (await when_ready(lambda: asyncio.to_thread(client.info)))["redis_version"]
        yield RedisServer(f"Redis {version} with `appendfsync {fsync}`", f"redis://127.0.0.1:{port}", client)
