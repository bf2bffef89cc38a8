"""The request that makes a worker erase ended runs now."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec

from quorate.app.core._core import slot_of
from quorate.app.history.oldest import EndedRun
from quorate.app.placement.table import Table
from quorate.app.state.store import Address
from quorate.app.tasks.row import RowKey, TaskRow

__all__ = ["EraseRuns", "FindNeeded", "split_by_slot"]

type FindNeeded = Callable[[Sequence[TaskRow]], Awaitable[set[RowKey]]]
"""Returns the ended tasks that must stay; see ``tasks/erasure.py``."""


class EraseRuns(msgspec.Struct, tag=True):
    """Erase runs in the slot of ``address``. Returns the reason for each key that was spared.

    ``ends`` maps each run's key to its end time. With ``is_early``, the owner erases only what ``min_retention``
    allows.
    """

    address: Address
    ends: dict[bytes, float]
    is_early: bool


def split_by_slot(table: Table, runs: Iterable[EndedRun], *, is_early: bool) -> list[EraseRuns]:
    """Return one request for each slot that has some of these runs. Runs of removed workflows are skipped."""
    by_slot: dict[tuple[str, int], dict[bytes, float]] = {}
    for ended, workflow, key in runs:
        if (declaration := table.declarations.get(workflow)) is not None:
            by_slot.setdefault((workflow, slot_of(key, declaration.slots)), {})[key] = ended
    return [EraseRuns(Address(*slot_id, b""), ends, is_early) for slot_id, ends in by_slot.items()]
