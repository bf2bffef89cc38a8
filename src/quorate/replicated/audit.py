"""Compares a replica with each snapshot that another replica writes, and corrects it.

All replicas encode their state at a claim, and go on applying commands while the snapshot is stored and compared. A
replica that differs loads the snapshot, and applies those commands again before the next read. So it never goes back.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeAlias, final

from quorate.client.flow import Flow
from quorate.replicated.machine import Machine
from quorate.replicated.records import Position, Snapshot
from quorate.replicated.storage import Storage, checksum_of

__all__ = ["Adopt", "Audit"]

Adopt: TypeAlias = Callable[[Snapshot, bytes, list[bytes]], Flow[None]]
"""Replaces a replica's state by an encoded one, and applies the entries after it."""

_log = logging.getLogger("quorate.replicated")


@final
class Audit:
    """One replica's state at a claim, and the entries that it has applied since."""

    def __init__(self, position: Position, machine: Machine) -> None:
        self.revision = position.revision
        self.entries: list[bytes] = []
        self._machine = machine
        try:
            self._state = machine.snapshot()
        except Exception:  # the writer reports that, unless only this replica has such a value
            self._state = b""

    def is_settled_by(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot has the same bytes. Other bytes prove nothing, because sets have any order."""
        return checksum_of(self._state) == snapshot.checksum and not self._must_load(snapshot)

    def _must_load(self, snapshot: Snapshot) -> bool:
        return snapshot.changes_form or bool(self._machine.lacks_values)

    def run(self, storage: Storage, snapshot: Snapshot, adopt: Adopt) -> Flow[bool]:
        """Continue from the snapshot if it differs. Return False if this replica has to replace it instead."""
        if (theirs := (yield from storage.read_state(snapshot))) is None:
            return True
        verdict = self._machine.compare(self._state, theirs, snapshot.shape)
        if verdict.dropped:
            _log.error(
                "the snapshot of %s after command %d lacks values of %s, because its writer does not know all fields. "
                "This replica stores them again. Finish the deployment, and set new fields only by new commands",
                storage.name,
                snapshot.index,
                ", ".join(verdict.dropped),
            )
            return False
        if verdict.differing:
            _log.error(
                "the replicas of %s differ in %s after command %d, so this one continues from the stored snapshot. "
                "Earlier results may have been wrong. Look for a command that depends on the order of a set, as pop() "
                "does, on the time or on random values, for a change inside read(), and for a command whose code "
                "differs between replicas",
                storage.name,
                ", ".join(verdict.differing),
                snapshot.index,
            )
        if verdict.differing or verdict.has_unknown or self._must_load(snapshot):
            yield from adopt(snapshot, theirs, self.entries)
        return True
