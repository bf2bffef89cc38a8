"""The simulated disk of one node: keeps what was written, and loses what was not synced when the node crashes.

It behaves like the write-ahead log of :mod:`quorate.storage`. Writes are records in one order: first the hard state,
then one record for each entry. A sync makes all records so far durable. A crash keeps everything durable, and any
prefix of the rest.

A snapshot is a file of its own, durable at once when it is renamed. A record in the log then says that the log begins
after that snapshot. If a crash loses this record, the next start finds the file all the same.
"""

from __future__ import annotations

import copy
import random
import zlib
from dataclasses import dataclass
from typing import Any, Final, final

__all__ = ["Disk", "DiskMisuse", "Snapshot"]

HARD_STATE: Final = 0
ENTRIES: Final = 1
BEGINNING: Final = 2
"""The kinds of records. The last one makes a received snapshot the beginning of the log."""


class DiskMisuse(AssertionError):
    """A node tried to write a log with a gap, or to overwrite what must never change."""


@dataclass(frozen=True)
class Snapshot:
    """The state of a state machine at an index, with the configuration in force there."""

    index: int
    term: int
    configuration: Any
    data: bytes

    @property
    def digest(self) -> int:
        return zlib.crc32(self.data)


@final
class Disk:
    """What is durable, and the records that are written but not yet synced."""

    __slots__ = (
        "_kept",
        "_received",
        "_unsynced",
        "acknowledged",
        "commit",
        "entries",
        "first",
        "hard_state",
        "history",
        "snapshot",
        "snapshots",
        "term",
        "vote",
    )

    def __init__(self) -> None:
        self.hard_state: Any = None
        self.term = 0
        self.vote = 0
        self.commit = 0
        self.first = 1
        """Index of ``entries[0]``."""
        self.entries: list[Any] = []
        self.snapshot: Snapshot | None = None
        self.snapshots: dict[int, Snapshot] = {}
        """Snapshots that can still be sent to followers, by index: the newest and the one before it."""
        self.history = b""
        self.acknowledged = (0, 0)
        """The arguments of these names for the next start of the core."""
        self._received: Snapshot | None = None
        """The newest snapshot file that came from a leader."""
        self._kept: dict[int, Any] = {}
        """Entries before ``first`` that the running process may still read, by index."""
        self._unsynced: list[tuple[Any, ...]] = []

    # -- what is durable

    @property
    def last(self) -> int:
        """Index of the last durable entry, or of the snapshot if that is later."""
        return max(0 if self._received is None else self._received.index, self.first + len(self.entries) - 1)

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is durable or covered by a snapshot."""
        if index < self.first or (self._received is not None and index <= self._received.index):
            return True
        position = index - self.first
        return position < len(self.entries) and self.entries[position].term == term

    def read(self, index: int) -> Any:
        """Return a durable entry, or None if it is gone."""
        return (
            self.entries[index - self.first] if 0 <= index - self.first < len(self.entries) else self._kept.get(index)
        )

    def has_voted(self, term: int, candidate: int) -> bool:
        """Return whether the disk rules out a vote for another candidate in this term."""
        return self.term > term or (self.term == term and self.vote == candidate)

    def copy(self) -> Disk:
        """Return a disk with what is durable on this one, as a snapshot of its machine would have it."""
        twin = copy.copy(self)
        twin.entries, twin.snapshots, twin._unsynced = list(self.entries), dict(self.snapshots), []
        if twin._received is not None:
            twin._store_beginning(twin._received)
        return twin

    # -- writes

    def write(self, hard_state: Any, first_index: int, entries: list[Any]) -> None:
        """Append records to the log. They are not durable yet."""
        if hard_state is not None:
            # The commit index must not be on disk before the entries that it covers, because a crash in between would
            # leave it pointing at old entries that these replace. So it follows them in a second record.
            commit = min(hard_state.commit, first_index - 1) if entries else hard_state.commit
            self._unsynced.append((HARD_STATE, hard_state._replace(commit=commit)))
        if entries:
            self._unsynced.append((ENTRIES, first_index, entries))
            if hard_state is not None:
                self._unsynced.append((HARD_STATE, hard_state))

    def write_beginning(self, snapshot: Snapshot) -> None:
        """Append the record that makes a received snapshot the beginning of the log."""
        self._unsynced.append((BEGINNING, snapshot))

    def sync(self) -> None:
        """Make everything durable that was written so far."""
        for record in self._unsynced:
            self._store(record)
        self._unsynced.clear()

    def crash(self, rng: random.Random) -> int:
        """Lose power: keep only a prefix of the unsynced records. Return how many were lost."""
        records: list[tuple[Any, ...]] = []
        for record in self._unsynced:
            if record[0] == ENTRIES:
                records += [(ENTRIES, record[1] + offset, [entry]) for offset, entry in enumerate(record[2])]
            else:
                records.append(record)
        kept = rng.randint(0, len(records))
        for record in records[:kept]:
            self._store(record)
        if self._received is not None:
            self._store((BEGINNING, self._received))
        self._unsynced.clear()
        return len(records) - kept

    def save_received(self, snapshot: Snapshot) -> None:
        """Store a snapshot from a leader as a file, durably."""
        if self._received is None or snapshot.index > self._received.index:
            self._received = snapshot

    def save_own(self, snapshot: Snapshot, base: int | None = None) -> None:
        """Store the node's own snapshot durably. Of the entries that it covers, keep those after ``base``."""
        if self.snapshot is not None and snapshot.index <= self.snapshot.index:
            return
        if not self.holds(snapshot.index, snapshot.term):
            raise DiskMisuse(
                f"snapshot {snapshot.index}@{snapshot.term} covers entries that are not durable in the log"
            )
        self._use_snapshot(snapshot)
        if base is not None:
            self._kept = {index: self.read(index) for index in range(base + 1, snapshot.index + 1)}
        del self.entries[: snapshot.index + 1 - self.first]
        self.first = snapshot.index + 1

    def _use_snapshot(self, snapshot: Snapshot) -> None:
        self.snapshots = {index: self.snapshots[index] for index in sorted(self.snapshots)[-1:]}
        self.snapshots[snapshot.index] = self.snapshot = snapshot

    # -- records that become durable

    def _store(self, record: tuple[Any, ...]) -> None:
        kind = record[0]
        if kind == HARD_STATE:
            self._store_hard_state(record[1])
        elif kind == ENTRIES:
            self._store_entries(record[1], record[2])
        else:
            self._store_beginning(record[1])

    def _store_hard_state(self, hard_state: Any) -> None:
        if hard_state.term < self.term:
            raise DiskMisuse(f"{hard_state} is older than the stored term {self.term}")
        if hard_state.term == self.term and self.vote not in (0, hard_state.vote):
            raise DiskMisuse(f"{hard_state} changes the vote of this term, which was for {self.vote}")
        if hard_state.commit > self.first + len(self.entries) - 1:
            raise DiskMisuse(f"{hard_state} is after the end of the log at {self.last}")
        self.term, self.vote, self.commit = hard_state.term, hard_state.vote, max(self.commit, hard_state.commit)
        self.hard_state = hard_state._replace(commit=self.commit)

    def _store_entries(self, first_index: int, entries: list[Any]) -> None:
        position = first_index - self.first
        if position > len(self.entries):
            raise DiskMisuse(f"entries from {first_index} on leave a gap after the end of the log at {self.last}")
        if position < 0:
            raise DiskMisuse(f"entries from {first_index} on overwrite a snapshot, which covers up to {self.first - 1}")
        if first_index <= self.commit:
            raise DiskMisuse(f"entries from {first_index} on overwrite committed entries, up to {self.commit}")
        del self.entries[position:]
        self.entries += entries

    def _store_beginning(self, snapshot: Snapshot) -> None:
        if self.snapshot is not None and snapshot.index <= self.snapshot.index:
            return
        # Raft Figure 13, rules 6 and 7: if the log has the snapshot's last entry, the entries after it stay. Otherwise
        # the whole log is discarded.
        position = snapshot.index - self.first
        if 0 <= position < len(self.entries) and self.entries[position].term == snapshot.term:
            # The core keeps its log if that has caught up while the snapshot was installed.
            self._kept = self._kept | dict(enumerate(self.entries[: position + 1], self.first))
            del self.entries[: position + 1]
        else:
            self.entries.clear()
        self.first = snapshot.index + 1
        self._use_snapshot(snapshot)
