"""Acquires, awaits and releases permits in one session. `entries.py` describes the algorithm."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, final

from quorate.backends.command import Command, Operation
from quorate.backends.entries import Entry, acquisition_of, entries_of, holders_in, living, lost_entries, obstacle_of
from quorate.backends.history import Change
from quorate.backends.layout import Layout
from quorate.backends.service import LAST_SECONDS, REFUSED, RESERVED_SECONDS, KeyRow, MarkingSession, Write
from quorate.backends.transactions import Transactions
from quorate.client.flow import Flow, Pause
from quorate.client.keys import prefix_end
from quorate.errors import Indeterminate, NoQuorum, NotHappened, RequestTimeout, SessionLost
from quorate.store import commands
from quorate.store.views import Acquisition, Result, ResultFlag, Status

__all__ = ["OPERATIONS", "Permits", "await_holder"]

OPERATIONS: Final = frozenset(
    {Operation.ACQUIRE, Operation.RELEASE, Operation.CANCEL, Operation.HOLDER_VALUE, Operation.FORCE_RELEASE}
)
WAKE_SECONDS: Final = 1.0
"""The timeout of the write that wakes the next waiter of a semaphore."""
SWEEP_ROWS: Final = 8
"""How many earlier revocations each forced release checks."""


class _Place(NamedTuple):
    """The entry of an acquisition of this session, and the name of its permit."""

    name: bytes
    row: KeyRow


def _result(status: Status, revision: int = 0, number: int = 0, body: bytes = b"", *, granted: bool = False) -> Result:
    return Result(status, ResultFlag.GRANTED if granted else ResultFlag(0), revision, number, body)


def _refusal(command: Command, entries: Sequence[Entry]) -> Result | None:
    """Return the result for an acquisition that these entries exclude, or None."""
    if not entries:
        return None
    if entries[0].kind != command.kind:
        return _result(Status.KIND_MISMATCH, number=entries[0].kind)
    if entries[0].capacity != command.capacity:
        return _result(Status.CAPACITY_MISMATCH, number=entries[0].capacity)
    if not command.waits and sum(entry.units for entry in entries) + command.units > command.capacity:
        return _result(Status.WOULD_BLOCK)
    return None


def await_holder(until: float) -> Flow[None]:
    """Pause before a holder that is in doubt is read again. Raise NoQuorum if the time is up."""
    if time.monotonic() + RESERVED_SECONDS >= until:
        raise NoQuorum("the service may have gone back in time, and has not heard from the holder since")
    yield Pause(RESERVED_SECONDS)


def _deletion(row: KeyRow) -> Write:
    return Write(row.key, None, before=row, unique=True)


@final
class Permits:
    """The acquisitions of one session."""

    def __init__(self, transactions: Transactions, layout: Layout) -> None:
        self._transactions = transactions
        self._session = transactions.session
        self._layout = layout
        self._places: dict[int, _Place] = {}  # by acquisition
        self._withholds_grants: Callable[[], bool] = getattr(self._session, "withholds_grants", lambda: False)
        self._doubts: Callable[[KeyRow], bool] = getattr(self._session, "doubts", lambda row: False)

    # Commands. The session runs one at a time.

    def execute(self, command: Command, until: float) -> Flow[Result]:
        """Run a command with one of the :data:`OPERATIONS`."""
        if command.operation is Operation.ACQUIRE:
            return self._acquire(command, until)
        if command.operation is Operation.FORCE_RELEASE:
            return self._force_release(command, until)
        return self._change_entry(command, until)

    def _acquire(self, command: Command, until: float) -> Flow[Result]:
        directory = self._layout.directory(command.name)
        place = self._places.get(command.acquisition)
        rows: Sequence[KeyRow] | None = None
        if place is None:
            if not command.waits:
                # Read the entries first, so that a refused attempt writes nothing.
                fetched = yield from self._transactions.range(*directory, until, fresh=True)
                refusal = _refusal(command, entries_of((yield from self._clear_lost(fetched.rows))))
                if refusal is not None:
                    return refusal
            key = b"%s%d.%d.%d.%x.%x" % (
                directory[0], command.kind, command.capacity, command.units, self._session.id, command.acquisition,
            )  # fmt: skip
            write = Write(key, b"%d %s" % (command.now_ms, command.value), owned=True, before=KeyRow(key), unique=True)
            done = yield from self._transactions.commit([], [write], until, directory)
            place = self._places[command.acquisition] = _Place(command.name, done.rows[0])
            rows = done.seen
        if rows is None:
            try:
                rows = (yield from self._transactions.range(*directory, math.inf)).rows
            except REFUSED:  # an entry of another user cannot be read
                yield from self._withdraw(command.acquisition)
                raise
        own = next((row for row in rows if row.key == place.row.key), None)
        if own is None:
            raise SessionLost("the session ended before its place in the queue was known")
        entries = entries_of((yield from self._clear_lost(rows)))
        if not any(entry.row.key == own.key for entry in entries[: holders_in(entries)]):
            refusal = _refusal(command, entries)
        elif self._withholds_grants():
            refusal = None if command.waits else _result(Status.WOULD_BLOCK)
        else:
            return _result(Status.OK, own.create_revision, own.create_revision, granted=True)
        if refusal is not None:
            yield from self._withdraw(command.acquisition)
            return refusal
        return _result(Status.QUEUED, own.create_revision, own.create_revision)

    def _withdraw(self, acquisition: int) -> Flow[None]:
        yield from self._transactions.commit([], [_deletion(self._places[acquisition].row)], math.inf)
        del self._places[acquisition]

    def _change_entry(self, command: Command, until: float) -> Flow[Result]:
        """Release or cancel an acquisition, or set its value."""
        place = self._places.get(command.acquisition)
        if place is None:
            return _result(Status.NOT_HELD)
        if command.operation is Operation.HOLDER_VALUE:
            value = place.row.value.partition(b" ")[0] + b" " + command.value
            write = Write(place.row.key, value, owned=True, before=place.row, unique=True)
        else:
            write = _deletion(place.row)
        done = yield from self._transactions.commit([place.row], [write], until)
        if command.operation is not Operation.HOLDER_VALUE:
            del self._places[command.acquisition]
        elif done.revision:
            self._places[command.acquisition] = _Place(place.name, done.rows[0])
        if done.revision:
            return _result(Status.OK, done.revision, place.row.create_revision)
        revocation = yield from self._revocation(command.acquisition, until)
        if not revocation.exists:
            # The entry may still exist, and then the session must end.
            yield from self._transactions.check_sentinel(until)
            return _result(Status.NOT_HELD)
        yield from self._transactions.commit([], [_deletion(revocation)], until)
        return _result(Status.REVOKED_BY_FORCE, number=place.row.create_revision, body=revocation.value)

    def _force_release(self, command: Command, until: float) -> Flow[Result]:
        with contextlib.suppress(NotHappened, Indeterminate, ValueError):  # the last for a key of another program
            yield from self._sweep_revocations(until)
        while True:
            fetched = yield from self._transactions.range(*self._layout.directory(command.name), until, fresh=True)
            entries = entries_of((yield from self._clear_lost(fetched.rows)))
            revoked = [entry for entry in entries[: holders_in(entries)] if command.token in (0, entry.token)]
            if not revoked:
                return _result(Status.NOT_HELD if entries else Status.NOT_FOUND, fetched.revision)
            writes = []
            for entry in revoked:
                writes.append(_deletion(entry.row))
                if not entry.is_lost:
                    key = self._layout.revocation(entry.session, entry.acquisition)
                    writes.append(Write(key, command.reason, before=KeyRow(key), unique=True))
            done = yield from self._transactions.commit([entry.row for entry in revoked], writes, until)
            if done.revision:
                return _result(Status.OK, done.revision, len(revoked))

    def _sweep_revocations(self, until: float) -> Flow[None]:
        """Delete the revocations of sessions that have ended. A holder deletes its own, but a dead one cannot."""
        layout, transactions = self._layout, self._transactions
        start = layout.revocations
        rows = (yield from transactions.range(start, prefix_end(start), until, limit=SWEEP_ROWS)).rows
        for row in rows:
            sentinel = layout.sentinel(layout.revoked_session(row.key))
            if not (yield from transactions.get([sentinel], until, fresh=True, stamped=False)).rows[0].exists:
                yield from transactions.commit([row], [_deletion(row)], until)

    # Queries. They may run concurrently with a command.

    def holder(self, name: bytes, token: int, until: float) -> Flow[KeyRow | None]:
        """Return the entry that holds a permit with this token. It holds the permit as long as it exists."""
        while True:
            entries, holders = living((yield from self._entries(name, until)))
            row = next((entry.row for entry in entries[:holders] if entry.token == token), None)
            if row is None or not self._doubts(row):
                return row
            yield from await_holder(until)

    def state_of(self, acquisition: int, until: float) -> Flow[Acquisition | None]:
        """Return the state of an acquisition by a linearizable read, or None if it has ended."""
        place = self._places.get(acquisition)
        if place is None:
            return None
        entries = yield from self._entries(place.name, until)
        for at, entry in enumerate(entries):
            if entry.row.key == place.row.key:
                return acquisition_of(entry, place.name, at < holders_in(entries))
        revocation = yield from self._revocation(acquisition, until)
        if not revocation.exists:
            return None
        token = place.row.create_revision
        return Acquisition("revoked", place.name, self._session.id, acquisition, token, reason=revocation.value)

    def granted(
        self, acquisition: int, deadline: float, submit: Callable[[bytes, float], object]
    ) -> Flow[Acquisition | None]:
        """Return the state of an acquisition once it is granted or has ended, or at the deadline.

        ``submit`` queues a command in this session.
        """
        place = self._places.get(acquisition)
        if place is None:
            return None
        directory, until = self._layout.directory(place.name), deadline + LAST_SECONDS
        while True:
            fetched = yield from self._transactions.range(*directory, until)
            entries = entries_of((yield from self._clear_lost(fetched.rows)), place.row.key)
            at = next((at for at, entry in enumerate(entries) if entry.row.key == place.row.key), None)
            if at is None:
                return (yield from self.state_of(acquisition, until))
            own, is_held = entries[at], at < holders_in(entries)
            if is_held and self._withholds_grants():
                if time.monotonic() >= deadline:
                    return acquisition_of(own, place.name, held=False)
                yield Pause(max(min(RESERVED_SECONDS, deadline - time.monotonic()), 0.0))
                continue
            if is_held and own.capacity > 1 and at + 1 < len(entries):
                # The next waiter watches this entry. Change the entry, because there may be room for that waiter too.
                submit(commands.holder_value(own.value, session=1, acquisition=acquisition), WAKE_SECONDS)
            if is_held or time.monotonic() >= deadline:
                return acquisition_of(own, place.name, is_held)
            key = obstacle_of(entries, at)
            if any(entry.is_lost and key in (None, entry.row.key) for entry in entries[:at]):
                yield Pause(max(min(RESERVED_SECONDS, deadline - time.monotonic()), 0.0))
                continue
            deleted = yield from self._await_change(
                directory if key is None else (key, key + b"\0"), fetched.revision, deadline
            )
            if key in deleted and at == 1 and own.capacity == 1:
                # Only the holder was ahead of this entry, which now has the permit if it still exists.
                (row,) = (yield from self._transactions.get([place.row.key], until, stamped=False)).rows
                if row.exists and not self._withholds_grants():
                    return acquisition_of(own, place.name, held=True)

    def _await_change(self, span: tuple[bytes, bytes], after: int, deadline: float) -> Flow[list[bytes]]:
        """Wait for the first change of a range after a revision, or the deadline. Return the keys that it deleted."""
        change = Change(after)
        stop = self._session.watch(*span, after, change)
        try:
            yield change.within(deadline - time.monotonic())
        except RequestTimeout:
            pass
        finally:
            stop()
        return change.deleted

    def _entries(self, name: bytes, until: float) -> Flow[list[Entry]]:
        fetched = yield from self._transactions.range(*self._layout.directory(name), until, fresh=True)
        return entries_of(fetched.rows)

    def _revocation(self, acquisition: int, until: float) -> Flow[KeyRow]:
        """Return the row with the reason why an operator revoked an acquisition. It may be absent."""
        key = self._layout.revocation(self._session.id, acquisition)
        return (yield from self._transactions.get([key], until, fresh=True)).rows[0]

    def _clear_lost(self, rows: Sequence[KeyRow]) -> Flow[Sequence[KeyRow]]:
        """Remove the lost entries of a directory on which no client still relies. Return the other rows."""
        for lost in lost_entries(rows):
            entries = entries_of(rows, lost.row.key)
            was_held = lost in entries[: holders_in(entries)]  # entries only advance, so later ones were never held
            with contextlib.suppress(NotHappened, Indeterminate):  # the entry keeps its place until the next attempt
                if not isinstance(self._session, MarkingSession) or (
                    yield self._session.remove_marker(lost.row, lost.session, was_held=was_held)
                ):
                    rows = [row for row in rows if row is not lost.row]
        return rows
