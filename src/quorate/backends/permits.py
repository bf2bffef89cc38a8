"""Locks, semaphores, read-write locks and elections over any service. They all use the same algorithm.

To request units of a permit, a session creates a row, an *entry*, in the directory of the permit::

    .quorate/backend/permits/<name>/<kind>.<capacity>.<units>.<session>.<acquisition>      <milliseconds> <value>

The entry belongs to the session and is deleted with it. Entries are ordered by their creation revisions, and an entry
is granted when the units of all earlier entries leave enough room. So there is no other state and no leader. The
creation revision is the fencing token.

An entry is read again before its grant is reported, because the session may have ended in between. Waiters watch as few
entries as possible. The first waiter watches all entries, and any other waiter only the entry before its own. A granted
session changes its entry if others wait behind it.

Consul may end a session while its client still relies on it. There, each entry has a *marker* that belongs to no
session, and that a release deletes too. A marker without its entry is a *lost* entry. It keeps its place in the queue
until the service allows its removal; see `consul/guard.py`.

This file first has pure functions, and then the flows that run commands in a
:class:`~quorate.backends.client_session.ServiceSession`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorate.backends.command import Command, Operation
from quorate.backends.service import REFUSED, KeyRow, MarkingSession, Write
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import Indeterminate, NotHappened, SessionLost
from quorate.store.views import Acquisition, EventKind, Permit, PermitKind, Result, ResultFlag, Status, WatchEvent

if TYPE_CHECKING:
    from quorate.backends.client_session import ServiceSession

__all__ = [
    "MARKER", "OPERATIONS", "Entry", "Place", "acquisition_of", "clear_lost", "entries_of", "events_between", "execute",
    "holder_of", "holders_in", "is_entry", "obstacle_of", "permit_of", "standing",
]  # fmt: skip

MARKER: Final = b".m1"
"""The key of a marker is that of its entry with this suffix. Clients that know no markers ignore such keys."""
OPERATIONS: Final = frozenset(
    {Operation.ACQUIRE, Operation.RELEASE, Operation.CANCEL, Operation.HOLDER_VALUE, Operation.FORCE_RELEASE}
)


@dataclass(frozen=True)
class Entry:
    """A holder or waiter, decoded from its row."""

    row: KeyRow
    kind: PermitKind
    capacity: int
    units: int
    session: int
    acquisition: int
    since_ms: int
    value: bytes
    is_lost: bool  # then ``row`` is its marker
    has_marker: bool

    @property
    def token(self) -> int:
        return self.row.create_revision


@dataclass(frozen=True)
class Place:
    """The entry of an acquisition of this process."""

    name: bytes
    row: KeyRow


def _entry(row: KeyRow, keys: Container[bytes]) -> Entry | None:
    """Return the entry in a row, or None if the row is not an entry. ``keys`` are those of the whole directory."""
    key = row.key.removesuffix(MARKER)
    if key != row.key and key in keys:
        return None
    try:
        kind, capacity, units, session, acquisition = key.rpartition(b"/")[2].split(b".")
        since, _, value = row.value.partition(b" ")
        return Entry(
            row, PermitKind(int(kind)), int(capacity), int(units), int(session, 16), int(acquisition, 16), int(since),
            value, key != row.key, key + MARKER in keys,
        )  # fmt: skip
    except ValueError:
        return None


def is_entry(key: bytes) -> bool:
    """Return whether a key in the directory of a permit is that of a holder or waiter."""
    return not key.endswith(MARKER) and _entry(KeyRow(key, b"0"), ()) is not None


def entries_of(rows: Iterable[KeyRow], key: bytes = b"") -> list[Entry]:
    """Return the valid entries in order. The first one defines the kind, and entries of other kinds withdraw.

    With the ``key`` of an accepted entry, that entry defines the kind, and earlier entries of other kinds withdraw.
    """
    by_key = {row.key: row for row in rows}
    found = [entry for row in by_key.values() if (entry := _entry(row, by_key)) is not None]
    found.sort(key=lambda entry: entry.token)
    model = next((entry for entry in found if entry.row.key == key), found[0] if found else None)
    return [entry for entry in found if model and (entry.kind, entry.capacity) == (model.kind, model.capacity)]


def holders_in(entries: Sequence[Entry]) -> int:
    """Return how many of the first entries are granted. The others wait, even if a later one would fit."""
    room = entries[0].capacity if entries else 0
    for count, entry in enumerate(entries):
        room -= entry.units
        if room < 0:
            return count
    return len(entries)


def _living(entries: Sequence[Entry]) -> tuple[list[Entry], int]:
    """Return the entries that are not lost, and how many of them are granted."""
    living = [entry for entry in entries if not entry.is_lost]
    holders = sum(not entry.is_lost for entry in entries[: holders_in(entries)])
    while holders < holders_in(living) and not living[holders].has_marker:
        holders += 1  # a client that writes no markers does not wait for lost entries either
    return living, holders


def obstacle_of(entries: Sequence[Entry], at: int) -> bytes | None:
    """Return the key that the waiter at this position has to watch, or None if it has to watch all entries."""
    before = entries[at - 1]
    return before.row.key if at > holders_in(entries) or at == 1 else None


def acquisition_of(entry: Entry, name: bytes, held: bool) -> Acquisition:
    """Convert an entry for recipes."""
    return Acquisition(
        state="held" if held else "waiting", name=name, session=entry.session, acquisition=entry.acquisition,
        token=entry.token if held else 0, units=entry.units, since_ms=entry.since_ms, queued_at=entry.token,
        value=entry.value,
    )  # fmt: skip


def permit_of(name: bytes, entries: Sequence[Entry], limit: int) -> Permit | None:
    """Return the permit for operators, or None if it has no holder and no waiter."""
    entries, holders = _living(entries)
    if not entries:
        return None
    return Permit(
        name=name, kind=entries[0].kind, capacity=entries[0].capacity,
        held=sum(entry.units for entry in entries[:holders]), holders=holders, waiters=len(entries) - holders,
        token=entries[holders - 1].token if holders else 0,
        queue=tuple(acquisition_of(entry, name, at < holders) for at, entry in enumerate(entries[:limit])),
        forced_at=0, forced_token=0, forced_ms=0, reason=b"",
    )  # fmt: skip


def events_between(name: bytes, before: Sequence[Entry], after: Sequence[Entry], revision: int) -> list[WatchEvent]:
    """Return the events of a permit between two states of its entries."""
    events = []

    def add_event(kind: EventKind, entry: Entry, held: bool) -> None:
        events.append(
            WatchEvent(
                revision, kind, name, entry.value, 0, entry.session, entry.acquisition, entry.token if held else 0, True
            )
        )

    before, holders_before = _living(before)
    after, holders_after = _living(after)
    held_before = {entry.row.key for entry in before[:holders_before]}
    held_after = {entry.row.key for entry in after[:holders_after]}
    after_by_key = {entry.row.key: entry for entry in after}
    before_by_key = {entry.row.key: entry for entry in before}
    for entry in before:
        if entry.row.key not in after_by_key and entry.row.key in held_before:
            add_event(EventKind.RELEASE, entry, True)
    for entry in after:
        key = entry.row.key
        if key in held_after and key not in held_before:
            add_event(EventKind.GRANT, entry, True)
        elif key not in before_by_key:
            add_event(EventKind.WAIT, entry, False)
        elif before_by_key[key].value != entry.value:
            add_event(EventKind.VALUE, entry, key in held_after)
    return events


# Flows of a session


def execute(client_session: ServiceSession, command: Command, until: float) -> Flow[Result]:
    """Run a command on a permit."""
    if command.operation is Operation.ACQUIRE:
        return (yield from _acquire(client_session, command, until))
    if command.operation is Operation.FORCE_RELEASE:
        return (yield from _force_release(client_session, command, until))
    place = client_session.places.get(command.acquisition)
    if place is None:
        return _result(Status.NOT_HELD)
    if command.operation is Operation.HOLDER_VALUE:
        value = place.row.value.partition(b" ")[0] + b" " + command.value
        write = Write(place.row.key, value, owned=True, before=place.row, unique=True)
    else:
        write = Write(place.row.key, None, before=place.row, unique=True)
    done = yield from client_session.commit([place.row], [write], until)
    if command.operation is not Operation.HOLDER_VALUE:
        del client_session.places[command.acquisition]
    elif done.revision:
        client_session.places[command.acquisition] = Place(place.name, done.rows[0])
    if done.revision:
        return _result(Status.OK, done.revision, place.row.create_revision)
    reason = yield from _reason(client_session, client_session.session, command.acquisition, until, forget=True)
    if reason is None:
        return _result(Status.NOT_HELD)
    return _result(Status.REVOKED_BY_FORCE, number=place.row.create_revision, body=reason)


def _acquire(client_session: ServiceSession, command: Command, until: float) -> Flow[Result]:
    directory = client_session.backend.directory(command.name)
    place = client_session.places.get(command.acquisition)
    rows: Sequence[KeyRow] | None = None
    if place is None:
        if not command.waits:
            # Read the entries first, so that a refused attempt writes nothing.
            found = yield from client_session.range(directory, prefix_end(directory), until, fresh=True)
            refused = _refused(command, entries_of((yield from clear_lost(client_session, found.rows))))
            if refused is not None:
                return refused
        key = b"%s%d.%d.%d.%x.%x" % (
            directory, command.kind, command.capacity, command.units, client_session.session, command.acquisition,
        )  # fmt: skip
        entry = Write(key, b"%d %s" % (command.now_ms, command.value), owned=True, before=KeyRow(key), unique=True)
        done = yield from client_session.commit([], [entry], until, (directory, prefix_end(directory)))
        place = client_session.places[command.acquisition] = Place(command.name, done.rows[0])
        rows = done.seen
    if rows is None:
        try:
            rows = (yield from client_session.range(directory, prefix_end(directory), math.inf)).rows
        except REFUSED:  # an entry of another user cannot be read
            yield from _withdraw(client_session, command.acquisition)
            raise
    mine = next((row for row in rows if row.key == place.row.key), None)
    if mine is None:
        raise SessionLost("the session was over before its place in the queue was known")
    entries = entries_of((yield from clear_lost(client_session, rows)))
    held = entries[: holders_in(entries)]
    if any(entry.row.key == mine.key for entry in held):
        return _result(Status.OK, mine.create_revision, mine.create_revision, granted=True)
    refused = _refused(command, entries)
    if refused is not None:
        yield from _withdraw(client_session, command.acquisition)
        return refused
    return _result(Status.QUEUED, mine.create_revision, mine.create_revision)


def _withdraw(client_session: ServiceSession, acquisition: int) -> Flow[None]:
    row = client_session.places[acquisition].row
    yield from client_session.commit([], [Write(row.key, None, before=row, unique=True)], math.inf)
    del client_session.places[acquisition]


def clear_lost(client_session: ServiceSession, rows: Sequence[KeyRow]) -> Flow[Sequence[KeyRow]]:
    """Remove the lost entries of a directory that no client relies on any more. Return the other rows."""
    keys = {row.key for row in rows}
    for lost in [entry for row in rows if row.key.endswith(MARKER) and (entry := _entry(row, keys)) is not None]:
        entries = entries_of(rows, lost.row.key)
        was_held = lost in entries[: holders_in(entries)]  # entries only move forward, so the others never were
        session = yield client_session.ready
        with contextlib.suppress(NotHappened, Indeterminate):  # the entry keeps its place until the next attempt
            if not isinstance(session, MarkingSession) or (
                yield session.remove_marker(lost.row, lost.session, was_held=was_held)
            ):
                rows = [row for row in rows if row is not lost.row]
    return rows


def _refused(command: Command, entries: Sequence[Entry]) -> Result | None:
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


def _force_release(client_session: ServiceSession, command: Command, until: float) -> Flow[Result]:
    directory = client_session.backend.directory(command.name)
    while True:
        found = yield from client_session.range(directory, prefix_end(directory), until, fresh=True)
        entries = entries_of((yield from clear_lost(client_session, found.rows)))
        taken = [entry for entry in entries[: holders_in(entries)] if command.token in (0, entry.token)]
        if not taken:
            return _result(Status.NOT_HELD if entries else Status.NOT_FOUND, found.revision)
        writes = []
        for entry in taken:
            writes.append(Write(entry.row.key, None, before=entry.row, unique=True))
            if not entry.is_lost:
                note = client_session.backend.revocation(entry.session, entry.acquisition)
                writes.append(Write(note, command.reason, before=KeyRow(note), unique=True))
        done = yield from client_session.commit([entry.row for entry in taken], writes, until)
        if done.revision:
            return _result(Status.OK, done.revision, len(taken))


def _reason(
    client_session: ServiceSession, session: int, acquisition: int, until: float, *, forget: bool
) -> Flow[bytes | None]:
    """Return the reason for which an operator has revoked an acquisition, or None."""
    (note,) = (
        yield from client_session.get([client_session.backend.revocation(session, acquisition)], until, fresh=True)
    ).rows
    if not note.exists:
        return None
    if forget:
        yield from client_session.commit([], [Write(note.key, None, before=note, unique=True)], until)
    return note.value


def standing(client_session: ServiceSession, acquisition: int, until: float) -> Flow[Acquisition | None]:
    """Return the state of an acquisition of this session by a linearizable read, or None if it has ended."""
    place = client_session.places.get(acquisition)
    if place is None:
        return None
    directory = client_session.backend.directory(place.name)
    entries = entries_of((yield from client_session.range(directory, prefix_end(directory), until, fresh=True)).rows)
    for at, entry in enumerate(entries):
        if entry.row.key == place.row.key:
            return acquisition_of(entry, place.name, at < holders_in(entries))
    reason = yield from _reason(client_session, client_session.session, acquisition, until, forget=False)
    if reason is None:
        return None
    return Acquisition(
        "revoked", place.name, client_session.session, acquisition, place.row.create_revision, reason=reason
    )


def holder_of(client_session: ServiceSession, name: bytes, token: int, until: float) -> Flow[KeyRow | None]:
    """Return the entry that holds a permit with this token. It holds the permit as long as it exists."""
    directory = client_session.backend.directory(name)
    entries = entries_of((yield from client_session.range(directory, prefix_end(directory), until, fresh=True)).rows)
    living, holders = _living(entries)
    return next((entry.row for entry in living[:holders] if entry.token == token), None)


def _result(status: Status, revision: int = 0, number: int = 0, body: bytes = b"", *, granted: bool = False) -> Result:
    return Result(status, ResultFlag.GRANTED if granted else ResultFlag(0), revision, number, body)
