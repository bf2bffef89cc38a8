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

This file has the pure functions of the algorithm, and `permits.py` sends its requests.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from quorate.backends.service import KeyRow
from quorate.store.views import Acquisition, EventKind, Permit, PermitKind, WatchEvent

__all__ = [
    "MARKER", "Entry", "acquisition_of", "entries_of", "events_between", "holders_in", "is_entry", "living",
    "lost_entries", "obstacle_of", "permit_of",
]  # fmt: skip

MARKER: Final = b".m1"
"""The key of a marker is that of its entry with this suffix. Clients that know no markers ignore such keys."""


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
    is_lost: bool  # if so, ``row`` is the entry's marker
    has_marker: bool

    @property
    def token(self) -> int:
        return self.row.create_revision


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
    entries = [entry for row in by_key.values() if (entry := _entry(row, by_key)) is not None]
    entries.sort(key=lambda entry: entry.token)
    model = next((entry for entry in entries if entry.row.key == key), entries[0] if entries else None)
    return [entry for entry in entries if model and (entry.kind, entry.capacity) == (model.kind, model.capacity)]


def lost_entries(rows: Sequence[KeyRow]) -> list[Entry]:
    """Return the lost entries of a directory, of all kinds."""
    keys = {row.key for row in rows}
    return [entry for row in rows if row.key.endswith(MARKER) and (entry := _entry(row, keys)) is not None]


def holders_in(entries: Sequence[Entry]) -> int:
    """Return how many of the first entries are granted. The others wait, even if a later one would fit."""
    room = entries[0].capacity if entries else 0
    for count, entry in enumerate(entries):
        room -= entry.units
        if room < 0:
            return count
    return len(entries)


def living(entries: Sequence[Entry]) -> tuple[list[Entry], int]:
    """Return the entries that are not lost, and how many of them are granted."""
    alive = [entry for entry in entries if not entry.is_lost]
    holders = sum(not entry.is_lost for entry in entries[: holders_in(entries)])
    while holders < holders_in(alive) and not alive[holders].has_marker:
        holders += 1  # a client that writes no markers does not wait for lost entries either
    return alive, holders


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
    entries, holders = living(entries)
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

    before, holders_before = living(before)
    after, holders_after = living(after)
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
