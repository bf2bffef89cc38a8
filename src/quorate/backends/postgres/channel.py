"""Runs the statements of a client, and notices when the database may have gone back in time.

A server cannot lose a commit while it runs. So each statement names the *run* that the client knows, which is one start
of one server with one era of one copy of the tables, and any other run refuses it. This also works behind PgBouncer,
where connections outlive a server. The client then *attaches* again, which begins a new era if necessary; see
`schema.py`.

Only the thread of the client's loop uses this file, except for the attributes that say otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dataclasses
import json
import logging
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, NamedTuple, final

from quorate.backends.postgres.schema import ROUTINES_VERSION, TABLES, create_statement
from quorate.errors import AccessDenied, ConfigError, Indeterminate, QuorateError, Rejected, Unreachable
from quorate.postgres.copies import refuse_empty_copy
from quorate.postgres.database import Database, NotReady, ServerChanged, WaitInterrupted
from quorate.postgres.sql import HAS_STANDBY
from quorate.postgres.url import DatabaseUrl

__all__ = ["Head", "StatementChannel"]

CONNECTIONS: Final = 3
"""The most connections that a client has. If it has several, one is kept free for renewing sessions."""
STALL_SECONDS: Final = 0.1
"""A write that takes longer is *stalled*, as by a missing standby.

While stalled writes occupy all connections that reads could use, the client may open one more, if its URL allows that.
If the URL allows only ``CONNECTIONS`` and the server has a standby, the client sends one write at a time instead.
"""
STATEMENT_SECONDS: Final = 6.0
"""The minimum timeout of a statement. It applies if the URL's ``timeout``, which also limits calls, is shorter.

This value exceeds the routines' ``lock_timeout``, so a commit that waits for a lock gets an error from the server, and
keeps its connection.
"""
PAUSE_SECONDS: Final = (0.05, 0.5)
"""The first and the longest pause between attempts to attach."""
SERVER_CHANGES_MAX: Final = 3
"""How many times one request is tried if the database server keeps restarting or changing."""

_ATTACH: Final = "CALL {schema}.quorate_kv_attach(NULL, $1, $2)"
_CONFIRM: Final = "CALL {schema}.quorate_kv_confirm($1, $2, $3, $4)"

_log = logging.getLogger("quorate.backends")


class Head(NamedTuple):
    """The row of ``quorate_kv_head`` when the client attached."""

    run: str
    server_version: str
    max_lease_ms: int
    channel: str
    """The name for NOTIFY. It is random, so that only roles that can read the tables can listen."""
    era: int
    former_era: int
    former_end: int
    """The last revision of the former era that the database has kept."""
    withheld_ms: int
    oldest: int
    """The revision after which the history is complete."""


@final
class StatementChannel:
    """Runs the statements of one client.

    ``follow`` is called whenever the client finds a new *run* of the database, as after a restart or a failover, and
    before any statement goes there. Its argument says whether the database has lost a revision that this client saw.
    """

    def __init__(self, url: DatabaseUrl, follow: Callable[[bool], None]) -> None:
        connections = min(url.connections, CONNECTIONS)
        self.url: Final = dataclasses.replace(url, connections=connections, timeout=max(url.timeout, STATEMENT_SECONDS))
        self.database: Final = Database(self.url, "database")
        self.revision = 0
        """The highest revision that this client has seen."""
        self.head: Head | None = None
        self.trouble = ""
        self.withheld_until = 0.0
        """The time of ``time.monotonic()`` until which no lock or slot gets a new holder. Until then, a holder that the
        database has forgotten may still rely on its grant.

        Any thread may read ``head``, ``trouble`` and ``withheld_until``.
        """
        self._on_server_run = follow
        self._ordinary_statement_limit = asyncio.Semaphore(max(connections - 1, 1))
        self._write_limit = asyncio.Semaphore(max(connections - 1, 1))
        self._has_spare_connection = url.connections > CONNECTIONS
        self._stalled_writes = 0
        self._lacks_spare_connection = url.connections == CONNECTIONS
        self._has_standby = False
        """Whether the server is known to have a synchronous standby. This matters only without a spare connection."""
        self._single_write = asyncio.Lock()
        self._attaching: asyncio.Task[QuorateError | None] | None = None
        self._is_attached = False
        self._attached_at = self._pause = 0.0

    async def attached(self) -> Head:
        """Return the head of the current run. Concurrent callers share one attempt to attach."""
        if not self._is_attached:
            if self._attaching is None or self._attaching.done():
                self._attaching = asyncio.create_task(self._try_to_attach())
            if error := await asyncio.shield(self._attaching):
                raise copy.copy(error)
        assert self.head is not None, "the client has attached"
        return self.head

    async def fetch(
        self,
        query: str,
        arguments: Callable[[], tuple[object, ...]],
        *,
        urgent_seconds: float | None = None,
        is_renewal: bool = False,
    ) -> list[Any]:
        """Return the rows of a routine. ``arguments`` is called when the run is known, and may raise.

        With ``urgent_seconds`` as its time limit, the statement does not wait behind the queue of requests. With
        ``is_renewal``, it also gets a connection of its own if necessary.
        """
        turn = contextlib.nullcontext if urgent_seconds else lambda: self._ordinary_statement_limit
        return await self._run(query, arguments, turn, timeout=urgent_seconds, is_urgent=is_renewal)

    async def write(self, query: str, arguments: Callable[[], tuple[object, ...]]) -> list[Any]:
        """Like :meth:`fetch`, for a routine that waits for the standby, but changes no key."""
        return await self._run(query, arguments, self._turn_to_write)

    async def commit(self, query: str, arguments: Callable[[], tuple[object, ...]], hint: str | None) -> list[Any]:
        """Like :meth:`fetch`, for a routine that changes keys. Confirm its revision if it asks; see `pending.py`.

        ``hint`` is for the notification. A commit is never canceled, because earlier routines would then show it
        before a synchronous standby has it.
        """
        return await self._run(query, arguments, self._turn_to_write, is_commit=True, hint=hint)

    @contextlib.asynccontextmanager
    async def _turn_to_write(self) -> AsyncIterator[None]:
        """Wait for a place among the ordinary statements, and leave it to reads if the write stalls."""
        is_stalled = False

        def stall() -> None:
            nonlocal is_stalled
            if is_stalled := self._has_spare_connection:
                self._count_stalled_writes(+1)
                self._ordinary_statement_limit.release()

        is_single = self._has_standby and self._lacks_spare_connection
        async with self._single_write if is_single else contextlib.nullcontext(), self._write_limit:
            await self._ordinary_statement_limit.acquire()
            alarm = asyncio.get_running_loop().call_later(STALL_SECONDS, stall)
            try:
                yield
            finally:
                alarm.cancel()
                if is_stalled:
                    self._count_stalled_writes(-1)
                else:
                    self._ordinary_statement_limit.release()

    def _count_stalled_writes(self, change: int) -> None:
        self._stalled_writes += change
        self.database.pool.size_max = CONNECTIONS + (self._stalled_writes == CONNECTIONS - 1)

    async def _run(
        self,
        query: str,
        arguments: Callable[[], tuple[object, ...]],
        turn: Callable[[], contextlib.AbstractAsyncContextManager[object]],
        *,
        timeout: float | None = None,
        is_urgent: bool = False,
        is_commit: bool = False,
        hint: str | None = None,
    ) -> list[Any]:
        for _ in range(SERVER_CHANGES_MAX):
            if not self._is_attached:
                await self.attached()
            async with turn():
                if not self._is_attached or (head := self.head) is None:
                    continue  # a statement has failed meanwhile, so all waiting ones share the next attempt
                values = (head.run, self.revision, *arguments())
                try:
                    rows = await self.database.fetch(
                        query, *values, is_commit=is_commit, timeout=timeout, may_cancel=not is_commit,
                        is_urgent=is_urgent,
                    )  # fmt: skip
                    if is_commit and (revision := -rows[0][0]) > 0:
                        self._has_standby = True
                        await self._confirm(head, revision, hint)
                        rows = [(revision, *rows[0][1:])]
                except (Unreachable, Indeterminate, ConfigError) as error:
                    # A server that only lacks its standby still answers reads, which would wait for the attaching.
                    if head is self.head and not isinstance(error.__cause__, WaitInterrupted):
                        self._is_attached = False
                    if isinstance(error, (ServerChanged, ConfigError)):  # the tables may be being replaced
                        continue
                    self.trouble = str(error)
                    raise
            assert self.head is not None, "the client has attached"
            if head.run == self.head.run:
                self.revision = max(self.revision, rows[-1][0])
                return rows
            if is_commit:  # the check for lost revisions on the new server did not include this commit
                raise Indeterminate(f"the database {self.url.shown} got a new server during the commit")
        raise Unreachable(self.trouble or f"the database {self.url.shown} is unavailable: it leads to changing servers")

    async def _confirm(self, head: Head, revision: int, hint: str | None) -> None:
        try:
            await self.database.fetch(_CONFIRM, head.run, revision, revision, hint)
        except QuorateError as error:  # the revision is stored, so no error may look like a rollback
            raise Indeterminate(f"the commit could not be confirmed: {error}") from None

    async def _try_to_attach(self) -> QuorateError | None:
        first, longest = PAUSE_SECONDS
        waited = time.monotonic() - self._attached_at
        self._pause = 0.0 if waited > 2 * longest else min(max(2 * self._pause, first), longest)
        await asyncio.sleep(self._pause - waited)
        try:
            self._accept(await self._read_head())
        except QuorateError as error:
            self.trouble = str(error)
            return error
        finally:
            self._attached_at = time.monotonic()
        return None

    async def _read_head(self) -> Head:
        try:
            rows = await self.database.fetch(_ATTACH, self.url.schema, self.revision, is_urgent=True)
        except NotReady as error:
            if self.head is None:  # a client that has attached before has seen rows, so it waits for a restore
                await refuse_empty_copy(self.database, TABLES)
            raise Unreachable(str(error)) from None
        except ConfigError as error:
            if self.head is not None:  # the tables have vanished; creating new ones would obstruct their restore
                raise Unreachable(f"{error}; restore its tables, or restart this process to create new ones") from None
            await self._create()
            rows = await self.database.fetch(_ATTACH, self.url.schema, self.revision)
        fields = json.loads(rows[0][0])
        if self.head is None and fields.get("routines", 1) < ROUTINES_VERSION:
            try:
                await self.database.fetch(create_statement(self.url.max_lease))
            except QuorateError as error:  # the old routines still work
                _log.info("the earlier routines stay until their owner's client connects: %s", error)
        if self._lacks_spare_connection:
            [(self._has_standby,)] = await self.database.fetch(f"SELECT {HAS_STANDBY}", is_urgent=True)
        return Head._make(fields[name] for name in Head._fields)

    async def _create(self) -> None:
        try:
            await self.database.fetch(create_statement(self.url.max_lease))
        except AccessDenied as error:
            advice = "the first client creates the tables, and needs USAGE and CREATE on the schema {schema}"
            raise AccessDenied(f"{error}; {self.database.expand(advice)}") from None
        except (ConfigError, Rejected) as error:
            try:  # above READ COMMITTED, the statement misses the tables of another client
                await self.database.fetch(_ATTACH, self.url.schema, self.revision)
            except ConfigError:
                raise error from None

    def _accept(self, head: Head) -> None:
        former, self._is_attached, self.trouble = self.head, True, ""
        if former is not None and former.run == head.run:
            return
        # A restart may hide a restore. Only the history shows whether the revision that this client knows was kept.
        has_lost = former is not None and self.revision < head.oldest
        if former is None or (former.era, former.channel) != (head.era, head.channel):
            self.withheld_until = time.monotonic() + head.withheld_ms / 1000
            if former is not None:
                is_next = (former.era, former.channel) == (head.former_era, head.channel)
                has_lost = not is_next or self.revision > head.former_end
            if head.withheld_ms:
                _log.warning(
                    "the database %s %s. Watches start over, and no lock or component gets a new holder for %.0f s",
                    self.url.shown,
                    "went back in time" if has_lost else "may have gone back in time, as after a failover or a restore",
                    head.withheld_ms / 1000,
                )
        self.head, self.revision = head, max(self.revision, head.era)
        self._on_server_run(has_lost)
