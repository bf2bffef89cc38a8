"""PostgreSQL as a service: connects the parts of this package.

All sessions of a client (`session.py`) share one thread (`thread.py`), a few connections (`channel.py`) and one reader
of changes (`watch.py`). `leases.py` keeps them alive and ends those of dead clients. `schema.py` has the tables.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, final

from quorate.backends.layout import Layout
from quorate.backends.postgres.channel import StatementChannel
from quorate.backends.postgres.leases import TTL_MIN, LeaseSupervisor
from quorate.backends.postgres.session import VALUE_BYTES_MAX, PostgresSession
from quorate.backends.postgres.thread import LoopThread
from quorate.backends.postgres.watch import Watcher
from quorate.backends.reply import Reply, settled
from quorate.backends.service import Session, Use
from quorate.backends.urls import ServiceUrl
from quorate.client.capabilities import Capabilities
from quorate.postgres.database import Database
from quorate.postgres.url import DatabaseUrl

__all__ = ["Postgres"]


@final
class Postgres:
    """See :class:`~quorate.backends.service.Service`."""

    revisions_go_back = False
    reads_in_session = False
    page_rows = 0
    min_ttl = TTL_MIN

    def __init__(self, url: ServiceUrl, database: DatabaseUrl) -> None:
        self.database: Final = database
        self.capabilities = Capabilities(
            service="postgresql", exactly_once=True, watch="every", version=True, transaction_operations=128,
            value_max=VALUE_BYTES_MAX, ttl_range=(TTL_MIN, database.max_lease), keepalive="thread",
            same_host_exit=False,
        )  # fmt: skip
        self._addresses = url.addresses
        self._layout = Layout(url.namespace.encode())
        self._thread = thread = LoopThread(self._close_watches_and_database)
        self._channel = channel = StatementChannel(database, self._on_new_head)
        self._watcher = watcher = Watcher(thread, channel, lambda: self._supervisor.session_count)
        self._supervisor: LeaseSupervisor = LeaseSupervisor(thread, channel, watcher.catch_up, watcher.end_all)
        self.doubts: Final = self._supervisor.doubts
        self.was_renewed: Final = self._supervisor.was_renewed
        self.was_opened: Final = self._supervisor.was_opened

    @property
    def trouble(self) -> str:
        return self._channel.trouble

    @property
    def withheld_until(self) -> float:
        """See :attr:`StatementChannel.withheld_until`."""
        return self._channel.withheld_until

    @property
    def withheld_seconds(self) -> float:
        """How long no lock or slot gets a new holder, because the database may have forgotten one."""
        return max(self.withheld_until - time.monotonic(), 0.0)

    def _on_new_head(self, has_lost: bool) -> None:
        head = self._channel.head
        assert head is not None, "the client has attached"
        self.capabilities = dataclasses.replace(self.capabilities, ttl_range=(TTL_MIN, head.max_lease_ms / 1000))
        self._supervisor.follow(has_lost)
        self._watcher.follow()

    def open(self, ttl: float, label: str, report: Callable[[str], None], use: Use = Use.SHARED) -> Reply[Session]:
        return self._thread.ask(self._open, ttl, label, report, use)

    async def _open(self, ttl: float, label: str, report: Callable[[str], None], use: Use) -> Session:
        lease = await self._supervisor.open(ttl, label, report, has_row=use is not Use.READING)
        sentinel = self._layout.sentinel(lease.id)
        return PostgresSession(lease, use, sentinel, self._thread, self._channel, self._supervisor, self._watcher)

    def outlast(self, sessions: Iterable[int]) -> Reply[None]:
        """Wait until each session has proved to be alive or has been ended.

        Only clients end expired sessions, and this client may be the only one.
        """
        return self._thread.ask(self._supervisor.outlast, list(sessions))

    def fetch(self, query: str, *arguments: object) -> Reply[list[Any]]:
        """Run a statement that does not use the coordination tables, and return its rows. Renewals have priority."""
        return self._thread.ask(self._channel.database.fetch, query, *arguments)

    def ask[T](self, work: Callable[[Database], Awaitable[T]]) -> Reply[T]:
        """Like :meth:`fetch`, for a coroutine function. It runs in the client's thread."""
        return self._thread.ask(work, self._channel.database)

    def status(self) -> Reply[dict[str, Any]]:
        head = self._channel.head
        return settled(
            {
                "service": "postgresql",
                "version": "" if head is None else head.server_version.partition(" ")[0],
                "servers": self._addresses or [self.database.shown],
                "connected": self._supervisor.is_connected,
                "withheld_seconds": round(self.withheld_seconds, 1),
            }
        )

    def close(self) -> None:
        self._thread.close()

    def _close_watches_and_database(self) -> None:
        self._watcher.end_all()
        self._channel.database.close()
