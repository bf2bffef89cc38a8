"""Reads, transactions and watches in one session of PostgreSQL. Methods may be called from any thread."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final, final

from quorate.backends.postgres.channel import StatementChannel
from quorate.backends.postgres.leases import PAUSE_SECONDS, Lease, LeaseSupervisor
from quorate.backends.postgres.thread import LoopThread
from quorate.backends.postgres.watch import NO_END, Watch, Watcher, hint_of, row_of
from quorate.backends.reply import Reply
from quorate.backends.service import Committed, Feed, Found, KeyReserved, KeyRow, Use, Write
from quorate.errors import Indeterminate, LimitExceeded, SessionLost

__all__ = ["VALUE_BYTES_MAX", "PostgresSession"]

VALUE_BYTES_MAX: Final = 1 << 20

_GET: Final = "SELECT * FROM {schema}.quorate_kv_get($1, $2, $3)"
_RANGE: Final = "SELECT * FROM {schema}.quorate_kv_range($1, $2, $3, $4, $5, $6)"
_IS_PAUSE_OVERDUE: Final = (  # it takes the run and the revision, and returns a revision, as the routines do
    "SELECT $2::bigint, era_began + max_lease_ms * interval '1 ms' < clock_timestamp(), $1::text"
    " FROM {schema}.quorate_kv_head WHERE version = 1"
)
_COMMIT: Final = (
    "CALL {schema}.quorate_kv_commit($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, 0, NULL, NULL, NULL, NULL)"
)


@final
class PostgresSession:
    """See :class:`~quorate.backends.service.Session`. Every read is fresh, because only the primary answers."""

    def __init__(
        self,
        lease: Lease,
        use: Use,
        sentinel: bytes,
        thread: LoopThread,
        channel: StatementChannel,
        supervisor: LeaseSupervisor,
        watcher: Watcher,
    ) -> None:
        self.id: Final = lease.id
        self.ttl: Final = lease.ttl
        self.soon: Final = thread.soon
        self.doubts: Final = supervisor.doubts
        self._lease = lease
        self._use = use
        self._sentinel = sentinel
        """The key that each transaction of this session changes."""
        self._thread = thread
        self._channel = channel
        self._supervisor = supervisor
        self._watcher = watcher
        self._closed: Reply[None] | None = None
        self._is_reserved: Callable[[bytes], bool] | None = None

    @property
    def deadline(self) -> float:
        return self._lease.deadline

    def withholds_grants(self) -> bool:
        """See :class:`~quorate.backends.service.Session`."""
        return time.monotonic() < self._channel.withheld_until

    def reserve_only(self, is_reserved: Callable[[bytes], bool]) -> None:
        """Limit this session's pause after a failover to the keys for which ``is_reserved`` returns True.

        The caller must protect all other keys against their former owners. A write of a reserved key then fails at once
        instead of waiting, so that the caller can repeat it without the reserved keys.
        """
        self._is_reserved = is_reserved

    def outlast_owners(self, start: bytes, end: bytes) -> Reply[bool]:
        """Wait for the overdue owners of a range, as `leases.py` describes, and for an overdue pause of grants.

        Returns whether one of them has ended.
        """
        return self._thread.ask(self._outlast_owners, start, end)

    async def _outlast_owners(self, start: bytes, end: bytes) -> bool:
        # The pause of grants counts down only while a client is connected. So wait here: a program that tries a lock
        # once and exits would otherwise have to run hundreds of times before the pause ends.
        is_pause_overdue = self.withholds_grants() and bool((await self._channel.fetch(_IS_PAUSE_OVERDUE, tuple))[0][1])
        while is_pause_overdue and self.withholds_grants():
            self._check_alive()
            await asyncio.sleep(PAUSE_SECONDS)
        if not await self._supervisor.overdue():
            return is_pause_overdue
        owners = {row.session for row in (await self._range(start, end, 0, True)).rows}
        return not owners or await self._supervisor.outlast_overdue(owners) or is_pause_overdue

    def _check_alive(self) -> None:
        if self._lease.is_over:
            raise SessionLost("the session has ended", outcome=Indeterminate("it may have been applied"))

    def close(self) -> Reply[None]:
        if self._closed is None:
            self._lease.is_over = True
            closed = self._closed = Reply()
            self._thread.ask(self._supervisor.close, self._lease).then(lambda _: closed.set(None))
        return self._closed

    # Reading

    def get(self, keys: Sequence[bytes], *, fresh: bool, stamped: bool = False) -> Reply[Found]:
        return self._thread.ask(self._get, keys)

    async def _get(self, keys: Sequence[bytes]) -> Found:
        found = await self._read(_GET, list(keys))
        rows = {row.key: row for row in found.rows}
        return Found([rows.get(key) or KeyRow(key) for key in keys], found.revision)

    def range(self, start: bytes, end: bytes, *, limit: int, fresh: bool, keys_only: bool = False) -> Reply[Found]:
        return self._thread.ask(self._range, start, end or NO_END, limit, keys_only)

    def deletable(self, start: bytes, end: bytes, limit: int) -> Reply[Found]:
        return self.range(start, end, limit=limit, fresh=True, keys_only=True)

    async def _range(self, start: bytes, end: bytes, limit: int, keys_only: bool) -> Found:
        rows, revision, _ = await self._read(_RANGE, start, end, limit + 1 if limit else None, keys_only)
        return Found(rows[: limit or None], revision, 0 < limit < len(rows))

    async def _read(self, query: str, *values: object) -> Found:
        def arguments() -> tuple[object, ...]:
            self._check_alive()
            return values

        *records, last = await self._channel.fetch(query, arguments)
        return Found(list(map(row_of, records)), last[0])

    # Writing

    def commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None = None
    ) -> Reply[Committed]:
        return self._thread.ask(self._commit, expected, writes, look)

    async def _commit(
        self, expected: Sequence[KeyRow], writes: Sequence[Write], look: tuple[bytes, bytes] | None
    ) -> Committed:
        keys, values = [write.key for write in writes], [write.value for write in writes]
        if (size := max(map(len, filter(None, values)), default=0)) > VALUE_BYTES_MAX:
            raise LimitExceeded(f"a value of {size} bytes is too large for PostgreSQL: the limit is {VALUE_BYTES_MAX}")
        owners = [self.id if write.owned else 0 for write in writes]
        guards = [row.key for row in expected], [row.mod_revision for row in expected]
        hint = hint_of([key for key in keys if key != self._sentinel])

        def arguments() -> tuple[object, ...]:
            self._check_alive()
            reserved = None
            if self._use is Use.PRIVATE and self.withholds_grants():  # a forgotten session may rely on these keys
                reserved = [write.key for write in writes if write.owned and not write.unique]
                if self._is_reserved is not None:
                    reserved = list(filter(self._is_reserved, reserved))
            return self.id, *guards, reserved, keys, values, owners, hint, *(look or (None, None))

        [(revision, numbers, *seen)] = await self._channel.commit(_COMMIT, arguments, hint)
        if numbers is None:
            return Committed(0)
        if writes and not numbers:
            refusal = KeyReserved(
                f"the database {self._channel.url.shown} may have gone back in time, so keys get no new owner for "
                f"another {max(self._channel.withheld_until - time.monotonic(), 1):.0f} s"
            )
            refusal.should_wait = self._is_reserved is None
            raise refusal
        if hint is not None:
            self._watcher.announce(revision, hint)
        written = zip(keys, values, numbers[::2], numbers[1::2], owners, strict=True)
        rows = tuple(
            KeyRow(key) if value is None else KeyRow(key, value, created, revision, version, owner)
            for key, value, created, version, owner in written
        )
        if look is None:
            return Committed(revision, rows)
        columns = zip(*(column or () for column in seen), strict=True)
        return Committed(revision, rows, tuple(KeyRow(key, value, *rest) for key, value, rest in columns))

    # Watching

    def range_barrier(self, start: bytes, end: bytes, after: int, count: int) -> Reply[int]:
        return self._thread.ask(self._range_barrier)

    async def _range_barrier(self) -> int:
        revision = (await self._get(())).revision
        self._watcher.catch_up()
        return revision

    def watch(self, start: bytes, end: bytes, after: int, feed: Feed) -> Callable[[], None]:
        watch = Watch(start, end or NO_END, after, feed, self._lease)

        async def add() -> None:
            self._check_alive()
            self._watcher.add(watch)

        async def remove() -> None:
            self._watcher.remove(watch)

        def stop() -> None:
            self._thread.ask(remove)

        self._thread.ask(add).then(lambda added: None if added.error is None else feed.ended())
        return stop
