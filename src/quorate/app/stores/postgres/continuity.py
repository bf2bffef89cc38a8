"""Runs the statements of a store, and never reports a write as stored if a failover could still undo it.

A server can lose a commit only if it is restarted or replaced. A *server run* lasts from one start of a server to its
stop. Each statement of a worker names the server run that the worker knows, and any other server run refuses it. This
also works behind PgBouncer, where connections outlive a server. Each write stores its number in ``quorate_writers``. If
a new server has a lower number there than was acknowledged, the database has lost commits.

A commit that a synchronous standby has not confirmed can be visible on the primary. So with a standby, a read returns
only once a later write is confirmed; see ``postgres/standby.py``. Reads that wait at the same time share that write.
The owner of a slot needs no such write to read its keys, as long as it knows that all of its own writes were confirmed.
Taking the slot has confirmed those of former owners.

A standby can be added while the server runs. So a worker that knows of none has the server refuse its reads if there is
one, which costs no further statement.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import functools
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, TypeAlias, final

from quorate._process.system import lease_clock
from quorate.app.common.entropy import random_id
from quorate.app.stores.batcher import Batcher
from quorate.app.stores.failover import DatabaseServer, Fence
from quorate.app.stores.postgres.schema import WRITER_DAYS
from quorate.errors import Indeterminate, QuorateError, Unreachable
from quorate.postgres.database import Database, ServerChanged
from quorate.postgres.sql import BY_INDEX, HAS_STANDBY
from quorate.postgres.standby import Standby

__all__ = ["Continuity"]

CONFIRM_SECONDS: Final = 2.0
"""How long a read waits for the standby. A call's default timeout is longer, so the caller gets the real error."""
DELETE_WRITERS_SECONDS: Final = 0.5
"""How long a stopping worker tries to delete its rows in ``quorate_writers``."""
CHANGES_MAX: Final = 3
"""How many servers one request tries."""
TRUSTED_SECONDS: Final = WRITER_DAYS * 86_400 * 2 / 3
"""The age up to which a write's row in ``quorate_writers`` surely still exists. Older rows may have been deleted."""
WRITES_PER_ROW: Final = 256
"""A writer then takes a new row. While a transaction stays open, each write steps over all versions of its row."""

Procedure: TypeAlias = Literal[
    "take", "commit", "seal", "purge", "insert_tasks", "exchange_tasks", "fence_tasks", "clear_tasks"
]
_COMMITS: Final = frozenset(("commit", "insert_tasks", "exchange_tasks", "fence_tasks"))
"""The procedures that must not be repeated."""
type Follow = Callable[[DatabaseServer | None, DatabaseServer, bool], Awaitable[None]]
"""Receives the former server, the new one, and whether commits were lost. The new one is not used if this raises."""

_SERVER: Final = f"""
SELECT {{schema}}.quorate_server(), {{schema}}.quorate_place(), current_database(), {HAS_STANDBY}, ARRAY(
    SELECT coalesce((SELECT number FROM {{schema}}.quorate_writers w WHERE w.writer = r.writer), 0)
    FROM unnest($3::text[]) r (writer)
), (
    -- pg_restore creates the key of a table after its rows.
    SELECT count(*) = 7 + (to_regclass('{{schema}}.quorate_tasks') IS NOT NULL)::integer FROM pg_index
    WHERE indisprimary AND indrelid IN (
        SELECT to_regclass('{{schema}}.quorate_' || name)
        FROM unnest(ARRAY['apps', 'slots', 'heads', 'entries', 'writers', 'indexed', 'seals', 'tasks']) name
    )
) FROM {{schema}}.quorate_check($1, $2)
"""
_DELETE_WRITERS: Final = """
DELETE FROM {schema}.quorate_writers USING set_config('synchronous_commit', 'off', true) WHERE writer = ANY ($1::text[])
"""
_SWEEP: Final = f"""
DO $$ BEGIN
    {BY_INDEX}
    DELETE FROM {{schema}}.quorate_writers WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {{schema}}.quorate_writers WHERE written_at < now() - interval '{WRITER_DAYS} days'
        ORDER BY writer FOR UPDATE SKIP LOCKED
    ));
END $$
"""


@final
class Continuity:
    """Runs the statements of one store, and detects when the database server is restarted or replaced.

    Until :meth:`attach` or the first write, the statements also work on tables that have had no upgrade.
    """

    def __init__(self, database: Database, app: int, cluster: str) -> None:
        self.server: DatabaseServer | None = None
        self.fence: Fence | None = None
        """The epochs that are valid on this server; None for all."""
        self._database = database
        self._owner = (app, cluster)
        self._follow: Follow | None = None
        self._server_run = ""
        """An id that changes whenever the database server restarts. Empty while the server must be checked again."""
        self._attaching: asyncio.Task[QuorateError | None] | None = None
        self._id = random_id(8)
        self._write_numbers = itertools.count(2)
        """The sequence numbers of this object's writes.

        They start at 2. Given a 1, the SQL function ``quorate_count`` would scan all of ``quorate_writers`` to delete
        old rows.
        """
        self._has_swept = False
        self._write_counts: Counter[str] = Counter()
        """How many writes were acknowledged, by the name that the caller has given to their writer."""
        self._acknowledged: dict[str, tuple[int, float]] = {}
        """The number and time of the last write, by writer."""
        self._unknown_writes = self._settled_writes = 0
        """How many writes had an unknown outcome, and how many of those are settled because a later write succeeded."""
        self._standby = Standby(database)
        self._confirmations: Batcher[None, str] = Batcher(self._confirm_group)

    @property
    def is_attached(self) -> bool:
        """Whether this object serves a worker."""
        return self._follow is not None

    async def close(self) -> None:
        """Stop looking for the server, and waiting for its standby."""
        await self._confirmations.close()
        if self._attaching is not None:
            self._attaching.cancel()
            await asyncio.wait([self._attaching])

    async def delete_writers(self) -> None:
        """Delete this store's rows in ``quorate_writers`` after it has closed. No other process reads them.

        If the deletion fails, a later sweep removes the rows.
        """
        writers, self._acknowledged = list(self._acknowledged), {}
        if writers and self._settled_writes == self._unknown_writes:
            with contextlib.suppress(QuorateError, TimeoutError):
                await asyncio.wait_for(
                    self._database.fetch(_DELETE_WRITERS, writers, may_cancel=False), DELETE_WRITERS_SECONDS
                )

    # The server

    async def attach(self, follow: Follow) -> None:
        """Start to serve a worker. Report the current server to ``follow``, and later each new one."""
        self._follow = follow
        await self.refresh()

    async def refresh(self) -> None:
        """Find out which server answers now. Concurrent callers share one attempt."""
        if self._attaching is None or self._attaching.done():
            self._server_run = ""
            self._attaching = contextvars.Context().run(asyncio.create_task, self._find_server())
        attempt = self._attaching
        await asyncio.wait([attempt])
        if error := Unreachable("the store is closed") if attempt.cancelled() else attempt.result():
            raise copy.copy(error)

    async def _find_server(self) -> QuorateError | None:
        since = lease_clock() - TRUSTED_SECONDS
        expected = {writer: number for writer, (number, at) in self._acknowledged.items() if at > since}
        try:
            rows = await self._database.fetch(_SERVER, *self._owner, list(expected))
            [(run, place, name, self._standby.exists, numbers, is_whole)] = rows
            if not is_whole:
                raise Unreachable(
                    f"the store {self._database.url.shown} is unavailable: a table lacks its primary key, as during "
                    "pg_restore; let the restore finish"
                )
            server = DatabaseServer(run, place, f"{name} at {self._database.url.shown}")
            went_back = any(stored < number for stored, number in zip(numbers, expected.values(), strict=True))
            if self._follow is not None and (went_back or server != self.server):
                await self._follow(self.server, server, went_back)
        except QuorateError as error:
            return error
        if went_back:
            self._acknowledged.clear()
        self.server, self._server_run = server, run
        return None

    async def _current_server_run(self) -> str:
        while not self._server_run:
            await self.refresh()
        return self._server_run

    def _recheck_server_later(self, run: str) -> None:
        if self._server_run == run:
            self._server_run = ""

    def _changing_servers_error(self) -> Unreachable:
        return Unreachable(f"the store {self._database.url.shown} is unavailable: it leads to changing servers")

    # Statements

    async def select(
        self, function: str, *arguments: object, within: str = "%s", is_own: Callable[[], bool] = bool
    ) -> list[Any]:
        """Return the rows of a function that takes the app, the cluster and these arguments, or of an outer query."""
        return await self.read(within % _select(function, len(arguments)), *arguments, is_own=is_own)

    async def read(self, template: str, *arguments: object, is_own: Callable[[], bool] = bool) -> list[Any]:
        """Return the rows of a query that passes ``$1, {cluster}`` to a routine. Its arguments begin at ``$3``.

        ``is_own`` is called after the query. It returns whether this worker owns all rows that the query could see, and
        has no write of them in flight. The default, ``bool``, returns False.
        """
        if self.server is None:
            return await self._read_unattached(template.replace("{cluster}", "$2"), arguments)
        for _ in range(CHANGES_MAX + 1):
            run, has_standby = await self._current_server_run(), self._standby.exists
            try:
                query = _with_cluster(template, len(arguments), has_standby)
                rows = await self._database.fetch(query, *self._owner, *arguments, run)
            except ServerChanged:
                if has_standby:
                    self._recheck_server_later(run)
                else:  # the server may be the same one, with a new standby
                    self._standby.exists = True
                continue
            is_confirmed = not has_standby or (self._settled_writes == self._unknown_writes and is_own())
            if not is_confirmed and await self._confirmations.submit(None) != run.partition("/")[0]:
                self._recheck_server_later(run)  # another server has confirmed, which may lack these rows
            if run == self._server_run:
                return rows
        raise self._changing_servers_error()

    async def _read_unattached(self, query: str, arguments: tuple[object, ...]) -> list[Any]:
        if not self._standby.server:
            await self._standby.inspect()
        for _ in range(CHANGES_MAX):
            server = self._standby.server
            rows = await self._database.fetch(query, *self._owner, *arguments)
            if not self._standby.exists or await self._confirmations.submit(None) == server:
                return rows
        raise self._changing_servers_error()

    async def check_writable(self) -> None:
        """Raise Unreachable if the server is read-only, or its synchronous standby does not confirm a write."""
        if (await self._database.fetch("SELECT current_setting('transaction_read_only') = 'on'"))[0][0]:
            raise Unreachable(f"the store {self._database.url.shown} is unavailable: it is read-only")
        await self._confirmations.submit(None)

    async def _confirm_group(self, requests: list[None]) -> list[str]:
        unknown_writes = self._unknown_writes
        server = await self._standby.confirm(CONFIRM_SECONDS)
        self._settled_writes = max(self._settled_writes, unknown_writes)
        return [server] * len(requests)

    async def write(
        self,
        procedure: Procedure,
        writer_name: str,
        arguments: Callable[[], tuple[object, ...]],
        arrays: tuple[str, ...] = (),
        results: int = 1,
    ) -> Any:
        """Call a stored procedure that writes, and return its result, or a row if it has several ``results``.

        ``writer_name`` names a sequence of writes that never overlap. ``arguments`` is called again for each server
        that is tried, so it can use the current ``fence``. ``arrays`` has one string for each argument: the element
        type if the argument is an array in text form, and otherwise "".
        """
        row_number, row_writes = divmod(self._write_counts[writer_name], WRITES_PER_ROW)
        writer, is_commit = f"{self._id} {writer_name} {row_number}", procedure in _COMMITS
        for _ in range(CHANGES_MAX):
            run = await self._current_server_run()
            number, unknown_writes = next(self._write_numbers), self._unknown_writes
            values = (run, writer, number, *self._owner, *arguments())
            query = _call(procedure, len(values), arrays, results)
            try:
                [row] = await self._database.fetch(query, *values, is_commit=is_commit)
            except ServerChanged:
                self._recheck_server_later(run)
                continue
            except Indeterminate, Unreachable:
                self._unknown_writes += 1
                raise
            if run == self._server_run:
                self._acknowledged[writer] = (number, lease_clock())
                self._settled_writes = max(self._settled_writes, unknown_writes)
                self._write_counts[writer_name] += 1
                if row_number and not row_writes:
                    await self._delete_writer(f"{self._id} {writer_name} {row_number - 1}")
                if not self._has_swept:
                    self._has_swept = True
                    with contextlib.suppress(QuorateError):  # the next worker tries again
                        await self._database.fetch(_SWEEP, timeout=CONFIRM_SECONDS)
                return row[0] if results == 1 else row
            if is_commit:  # a new server was accepted meanwhile, without a check that it has this write
                raise Indeterminate(
                    f"the store {self._database.url.shown} may or may not have stored the commit: it has a new server"
                )
        raise self._changing_servers_error()

    async def _delete_writer(self, writer: str) -> None:
        """Delete a row after a later write. A server that has that write has all earlier ones."""
        self._acknowledged.pop(writer, None)
        with contextlib.suppress(QuorateError):  # a sweep removes it
            await self._database.fetch(_DELETE_WRITERS, [writer], timeout=CONFIRM_SECONDS)


@functools.cache
def _select(function: str, count: int) -> str:
    parameters = ", ".join(f"${number + 3}" for number in range(count))
    return f"SELECT * FROM {{schema}}.quorate_{function}($1, {{cluster}}, {parameters})"


@functools.cache
def _with_cluster(template: str, count: int, has_standby: bool) -> str:
    run = f"${count + 3}" if has_standby else f"CASE WHEN {HAS_STANDBY} THEN '' ELSE ${count + 3} END"
    return template.replace("{cluster}", f"{{schema}}.quorate_on({run}, $2)")


@functools.cache
def _call(procedure: str, count: int, arrays: tuple[str, ...], results: int) -> str:
    casts = [""] * (count - len(arrays)) + [type and f"::text::{type}[]" for type in arrays]
    parameters = ", ".join(f"${number}{cast}" for number, cast in enumerate(casts, 1))
    return f"CALL {{schema}}.quorate_{procedure}({'NULL, ' * results}{parameters})"
