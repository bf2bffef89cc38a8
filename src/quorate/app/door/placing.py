"""Stores rows that come from old data or from a copy, although callers may have enqueued tasks with the same ids."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from quorate.app.tasks import remnants
from quorate.app.tasks.intake.staging import MOVER, StagedStore, refused_copy
from quorate.app.tasks.new_rows import check_same_input, start_arguments
from quorate.app.tasks.row import TaskRow
from quorate.app.tasks.stores.interface import Change, InsertFence, TaskStore
from quorate.app.workflows.replay.program import Program
from quorate.errors import InvalidArgument

__all__ = ["place_rows", "without_staging"]


def without_staging(store: TaskStore) -> TaskStore:
    """Return the store in which workers execute rows. They settle the ids of staged rows when they move those."""
    return store.table if isinstance(store, StagedStore) else store


async def place_rows(
    store: TaskStore, rows: Sequence[TaskRow], *, has_precedence: bool, programs: Mapping[str, Program],
    fence: InsertFence | None = None,
) -> None:  # fmt: skip
    """Insert rows, except those that are stored already.

    Of two runs with one id, the new one stays if it ``has_precedence``, and otherwise the stored one. If the other run
    has other arguments, it is kept as a failed run under a new id.
    """
    while rows:
        are_new = await store.insert(rows, may_use_reserve=True, fence=fence)
        taken = [row for row, is_new in zip(rows, are_new, strict=True) if not is_new]
        rows = []
        for row, stored in zip(taken, await store.get([row.key for row in taken]) if taken else (), strict=True):
            if stored is None:
                rows.append(row)
                continue
            old, is_same = stored.row, _is_same_start(row, stored.row)
            if not (is_same or old.is_erased or row.is_erased) and _has_other_input(row, old, programs.get(row.task)):
                refused = refused_copy(old if has_precedence else row)  # it may be old, so its time must not count
                await store.insert([replace(refused, erase_at=None)], may_use_reserve=True, fence=fence)
            new = _choose_successor(row, old, is_same, has_precedence)
            if new is not None and (await store.exchange([Change(stored, new)])).revisions[0] is None:
                rows.append(row)


def _choose_successor(row: TaskRow, old: TaskRow, is_same: bool, has_precedence: bool) -> TaskRow | None:
    if row.incarnation == old.incarnation:  # if the keys were a staging area, a mover may have taken the row
        return row if old.claim is not None and old.claim.worker == MOVER.worker else None
    if old.is_erased:
        return None if is_same and not has_precedence else remnants.succeed(old, row)
    return row if has_precedence and not row.is_erased else None


def _is_same_start(row: TaskRow, other: TaskRow) -> bool:
    return row.incarnation == other.incarnation or any(
        remnants.find_receipt(other, one.request) for one in row.receipts
    )


def _has_other_input(row: TaskRow, other: TaskRow, program: Program | None) -> bool:
    if row.input == other.input or program is None:
        return row.input != other.input
    try:
        start = program.cls.__quorate__.methods["start"]
        check_same_input(program, start.decode_arguments(start_arguments(row.input))[0], other)
    except InvalidArgument:
        return True
    return False
