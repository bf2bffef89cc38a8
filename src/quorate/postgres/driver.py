"""Imports asyncpg, which is optional, and opens Quorate's own connections with it.

The program may use asyncpg too, so nothing in it is patched. Where it has no option that we need, we use its argument
``loop``, through which it opens all sockets of one connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Coroutine
from typing import Any, final

from quorate._process.fork_delay import delay_forks
from quorate.engine.handshakes import ForkSafeTls
from quorate.postgres.driver_internals import abandon_tls_request, cancel_tasks_of, declare_array_types

try:
    import asyncpg
except ImportError as error:
    raise ImportError("PostgreSQL needs the package asyncpg: pip install asyncpg") from error

__all__ = ["asyncpg", "connect"]


async def connect(dsn: str, timeout: float) -> tuple[Any, asyncio.Transport]:
    """Return a new connection of asyncpg, and its transport."""
    with contextlib.ExitStack() as fork_delay:
        # Before it opens a socket, asyncpg creates a TLS context, even for a server without TLS.
        fork_delay.enter_context(delay_forks())
        loop = _ConnectionLoop(before_socket=fork_delay.close)
        connection = await asyncpg.connect(dsn, timeout=timeout, statement_cache_size=0, loop=loop)
    loop.cancel_tasks = cancel_tasks_of(connection)
    declare_array_types(connection)
    return connection, loop.newest_transport


@final
class _ConnectionLoop:
    """The running event loop, as one connection sees it. That opens a further socket to cancel a statement."""

    newest_transport: asyncio.Transport

    def __init__(self, before_socket: Callable[[], None]) -> None:
        self._loop: Any = asyncio.get_running_loop()
        self._before_socket = before_socket
        self.cancel_tasks: set[asyncio.Task[Any]] = set()
        self.time, self.call_later = self._loop.time, self._loop.call_later  # each statement needs these

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = self._loop.create_task(coroutine, **options)
        # asyncpg would keep the task, because it looks for it with current_task(), which knows only the real loop.
        task.add_done_callback(self.cancel_tasks.discard)
        return task

    async def create_unix_connection(self, *arguments: Any, **options: Any) -> tuple[asyncio.Transport, Any]:
        self._before_socket()
        self.newest_transport, protocol = await self._loop.create_unix_connection(*arguments, **options)
        return self.newest_transport, protocol

    async def create_connection(
        self, new_protocol: Callable[[], Any], *address: Any, **options: Any
    ) -> tuple[asyncio.Transport, Any]:
        self._before_socket()
        if context := options.get("ssl"):
            context.sslobject_class = ForkSafeTls
        protocol = new_protocol()
        try:
            self.newest_transport, _ = await self._loop.create_connection(lambda: protocol, *address, **options)
        except BaseException:
            abandon_tls_request(protocol)
            raise
        return self.newest_transport, protocol

    async def start_tls(
        self, transport: asyncio.Transport, protocol: Any, context: ssl.SSLContext, **options: Any
    ) -> Any:
        context.sslobject_class = ForkSafeTls
        self.newest_transport = await self._loop.start_tls(transport, protocol, context, **options)
        return self.newest_transport
