"""The tunnel's own connection to the database, on which it exchanges rows, listens, and shows a sign of life."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final, final

from quorate._untraced import starts_no_trace
from quorate.app.common.forks import close_in_forks
from quorate.app.tunnel.keepalives import receives_keepalives
from quorate.app.tunnel.signs import FIND_ENDS, Ends, has_remote_proxy, life_sign_sql
from quorate.app.tunnel.table import CHANNEL, EXCHANGE
from quorate.postgres.url import DatabaseUrl

if TYPE_CHECKING:
    from quorate.postgres.pool import PooledConnection

__all__ = ["Fetch", "TunnelConnection"]

type Fetch = Callable[..., Awaitable[list[Any]]]
"""Runs a statement with its arguments, and returns its rows."""

RETRY_SECONDS: Final = 1.0
_EMPTY_SNAPSHOT: Final = "1:1:"
"""A snapshot of PostgreSQL in which no transaction has ended."""


_log = logging.getLogger("quorate.app")


@final
class TunnelConnection:
    """A database connection that opens on first use, and reopens after a failure.

    It calls ``wake`` when rows may have arrived.

    While it is not open, ``fallback_fetch`` runs the statements on an existing connection. So a worker stays reachable
    even if the server has no free connection.
    """

    def __init__(
        self, url: DatabaseUrl, process: str, wake: Callable[[], None], fallback_fetch: Fetch | None = None
    ) -> None:
        from quorate.postgres.database import Database

        self._database = Database(dataclasses.replace(url, connections=1), "database")
        self.gets_notifications = False
        """Whether notifications arrive. Otherwise the tunnel has to poll."""
        self._process = process
        self._wake = wake
        self._fallback_fetch = fallback_fetch or self._database.fetch
        self._is_worker = fallback_fetch is not None
        self._has_warned_of_proxy = False
        self._connecting: asyncio.Task[None] | None = None
        self._snapshot = _EMPTY_SNAPSHOT
        self._connection: PooledConnection | None = None
        """The most recently opened connection. It may be closed, or may not be listening."""

    def close(self) -> None:
        """Close the connection."""
        if self._connecting is not None:
            self._connecting.cancel()
        self._database.close()

    async def exchange(self, rows: Mapping[str, bytes], woken: Collection[str]) -> list[bytes]:
        """Store a row for each receiver, notify those in ``woken``, and take this process's rows in their order.

        Raises QuorateError, after which rows of both directions may be lost.
        """
        own = None if self._connection is None or self._connection.driver.is_closed() else self._connection
        if own is None and (self._connecting is None or self._connecting.done()):
            self._connecting, self._snapshot = asyncio.create_task(self._connect()), _EMPTY_SNAPSHOT
        # Forget the snapshot in case the statement fails: after a crash, the server may reuse transaction ids.
        previous, self._snapshot = self._snapshot, _EMPTY_SNAPSHOT
        [(taken, self._snapshot, notifies)] = await (self._fallback_fetch if own is None else self._database.fetch)(
            EXCHANGE, self._process, list(rows), list(woken), list(rows.values()), previous
        )
        self.gets_notifications = notifies and own is not None and own.is_listening
        return taken or []

    async def _connect(self) -> None:
        while self._connection is None or self._connection.driver.is_closed():
            try:
                connection, suspects_proxy = await asyncio.wait_for(self._listen(), self._database.url.timeout)
                if suspects_proxy and self._is_worker:
                    await self._show_sign_unless_proxy(connection)
            except Exception as error:
                _log.debug("the tunnel polls, because it cannot listen: %r", error)
                await asyncio.sleep(RETRY_SECONDS)

    @starts_no_trace
    async def _listen(self) -> tuple[PooledConnection, bool]:
        """Return a new connection, and whether it shows no sign of life yet because it may lead to a proxy."""
        pool = self._database.pool
        connection = self._connection = await pool.acquire()
        try:
            # Behind a pooler, LISTEN and the sign of life would stay on a server connection that other clients use.
            if await connection.is_direct(self._database.url.timeout):
                close_in_forks(connection)
                connection.driver.add_termination_listener(lambda _: self._wake())
                await connection.driver.add_listener(CHANNEL + self._process, lambda *_: self._wake())
                connection.is_listening = True
                self._wake()  # rows may have arrived before LISTEN
                if await _looks_like_proxy(connection):
                    return connection, True
                await connection.driver.execute(life_sign_sql(self._process))
            return connection, False
        finally:
            pool.release(connection, is_reusable=True)  # the next exchange notices a broken connection

    @starts_no_trace
    async def _show_sign_unless_proxy(self, listening: PooledConnection) -> None:
        """Tell a proxy from NAT. That takes seconds, in which the tunnel already uses its connection."""
        pool, url = self._database.pool, self._database.url
        if await receives_keepalives(url):
            connection = await pool.acquire()
            try:
                if connection is listening:
                    await connection.driver.execute(life_sign_sql(self._process), timeout=url.timeout)
            finally:
                pool.release(connection, is_reusable=True)
        elif not self._has_warned_of_proxy:
            self._has_warned_of_proxy = True
            _log.warning(
                "%s is behind a proxy, so the tunnel shows no sign of life, and a task that freezes this worker for "
                "longer than its lease may run again: list the servers themselves in the URL, or use process=True",
                url.shown,
            )


async def _looks_like_proxy(connection: PooledConnection) -> bool:
    client, server = map(connection.transport.get_extra_info, ("sockname", "peername"))
    own = Ends(*client[:2], *server[:2]) if isinstance(server, tuple) else Ends()
    return has_remote_proxy(own, Ends(*await connection.driver.fetchrow(FIND_ENDS)))
