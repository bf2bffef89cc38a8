"""The database of a scenario: PostgreSQL, or Redis as Celery's broker. Both sync each write, and stop cleanly."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from peers.durable.common import until
from quorate.testing.postgres import PostgresPair
from quorate.testing.processes import reserve_port


class Database(NamedTuple):
    name: str
    url: str
    stop: Callable[[], Awaitable[object]]
    """Shuts the primary down, which first sends all its writes to a standby."""
    restart: Callable[[], Awaitable[object]]
    promote: Callable[[], Awaitable[object]]


@contextlib.asynccontextmanager
async def closed_in_thread() -> AsyncIterator[contextlib.ExitStack]:
    """Yield a stack for processes and folders. Removing them on the loop would hold up the other scenarios."""
    stack = contextlib.ExitStack()
    try:
        yield stack
    finally:
        await asyncio.to_thread(stack.close)


@contextlib.asynccontextmanager
async def postgres(has_standby: bool) -> AsyncIterator[Database]:
    """Run PostgreSQL. With a standby, the URL names both hosts."""
    pair = PostgresPair(is_synchronous=False)
    async with closed_in_thread() as stack:
        await asyncio.to_thread(lambda: stack.enter_context(pair if has_standby else pair.primary))
        version = await asyncio.to_thread(pair.primary.sql, "SHOW server_version")
        yield Database(
            f"PostgreSQL {version.split()[0]}",
            pair.with_both_hosts(pair.primary.url) if has_standby else pair.primary.url,
            stop=lambda: asyncio.to_thread(pair.primary.stop),
            restart=lambda: asyncio.to_thread(pair.primary.restart),
            promote=lambda: asyncio.to_thread(pair.standby.promote),
        )


@contextlib.asynccontextmanager
async def redis(has_standby: bool) -> AsyncIterator[Database]:
    """Run Redis. A promoted replica takes over the primary's address, as it does in a managed service."""
    start_redis = importlib.import_module("peers.queues.redis_server").start_redis  # it needs an optional library

    async def start(name: str, port: int | None = None) -> Any:
        Path(folder, name).mkdir(exist_ok=True)
        return await stack.enter_async_context(start_redis(Path(folder, name), "always", port))

    async def stop() -> None:
        # The library would repeat this command for seconds, because the server closes the connection without a reply.
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(b"SHUTDOWN\r\n")
            await reader.read()

    async def promote() -> None:
        standby.client.replicaof("NO", "ONE")
        standby.client.config_set("port", port)

    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        port = stack.enter_context(reserve_port()).getsockname()[1]
        primary = await start("primary", port)
        if has_standby:
            standby = await start("standby")
            primary.client.config_set("repl-diskless-sync-delay", 0)
            standby.client.replicaof("127.0.0.1", port)
            await until(lambda: standby.client.info("replication")["master_link_status"] == "up")
        yield Database(primary.name, primary.url, stop, lambda: start("primary", port), promote)
