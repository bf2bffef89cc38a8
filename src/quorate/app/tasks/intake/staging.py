"""A table of rows with its *staging area*: the keys in which callers store rows if they cannot reach the table.

A staged row only waits. It is moved to the table before anything changes it, in three steps:

1. The mover *takes* the row, by a claim or a compare-and-set. It has read the table's fence before.
2. It inserts the row into the table, under that fence.
3. It deletes the staged row, unless another mover has taken it since. The run is not erased while that row exists.

A mover that takes a row from another one advances the fence first. So the other one can insert nothing late, when the
run may have been erased.
"""

from __future__ import annotations

import heapq
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Final, Literal, NamedTuple, final

from msgspec.structs import replace

from quorate.app.core.records.runs import Error, Status
from quorate.app.delivery.row_starts import ENQUEUE_SOURCE
from quorate.app.tasks import remnants
from quorate.app.tasks.row import RowKey, State, TaskClaim, TaskRow
from quorate.app.tasks.stores.interface import Change, Counts, Exchanged, InsertFence, StoredRow, TaskStore, Want
from quorate.errors import Moved

__all__ = ["FENCE", "MOVER", "StagedStore", "refused_copy"]

FENCE: Final = "staging"
MOVER: Final = TaskClaim(":mover", 0, "", 0, 0.0)
"""The claim of a staged row that a mover has taken."""
REFUSED_SECONDS: Final = 30 * 86_400.0
"""How long a row is kept whose id another run had."""
REFUSED_ID_CHARACTERS: Final = 56
"""That many characters of an id, and an incarnation, fit into the longest id."""

_log = logging.getLogger("quorate.app")


class _StagedRevision(NamedTuple):
    stored: StoredRow


@final
class StagedStore:
    """A :class:`TaskStore`. Lookups, lists and counts include the staged rows. All else concerns only the table."""

    def __init__(self, table: TaskStore, staging: TaskStore) -> None:
        self.table: Final = table
        self.staging: Final = staging
        self.is_staging_used: Callable[[], bool] = lambda: False
        """Whether an insertion has to look for a staged row with its id."""
        self.find_conflict: Callable[[TaskRow, TaskRow], bool] = lambda new, old: True
        """Takes two rows with one id whose encoded inputs differ, and returns whether their arguments do."""
        self.read_fence, self.survey, self.wait_for_rows = table.read_fence, table.survey, table.wait_for_rows
        self.find_due, self.wait_for_times = table.find_due, table.wait_for_times
        self.find_executing, self.peek, self.clear = table.find_executing, table.peek, table.clear

    @property
    def value_max(self) -> int:
        """See :class:`TaskStore`."""
        return self.table.value_max

    async def close(self) -> None:
        """See :class:`TaskStore`."""
        await self.staging.close()
        await self.table.close()

    # Reading

    async def get(self, keys: Sequence[RowKey]) -> list[StoredRow | None]:
        """See :class:`TaskStore`."""
        rows = await self.table.get(keys)
        if not (absent := [place for place, stored in enumerate(rows) if _is_absent(stored)]):
            return rows
        absent_keys = [keys[place] for place in absent]
        staged_rows = await self.staging.get(absent_keys)
        moved_rows = await self.table.get(absent_keys)  # a row may have moved between the two reads
        for place, staged, moved in zip(absent, staged_rows, moved_rows, strict=True):
            rows[place] = _shown(staged) if staged is not None and _is_absent(moved) else moved
        return rows

    async def list_rows(
        self,
        task: str,
        status: Status | Literal["retrying"],
        *,
        after: tuple[float, str] | None,
        reverse: bool,
        limit: int,
    ) -> list[StoredRow]:
        """See :class:`TaskStore`."""
        staged: list[StoredRow] = []
        if status in ("queued", "running"):
            staged = await self.staging.list_rows(task, status, after=after, reverse=reverse, limit=limit)
        rows = await self.table.list_rows(task, status, after=after, reverse=reverse, limit=limit)
        ids = {stored.row.id for stored in rows}
        others = [_shown(stored) for stored in staged if stored.row.id not in ids]
        return [*heapq.merge(rows, others, key=lambda one: (one.row.enqueued, one.row.id), reverse=reverse)][:limit]

    async def count(self, now: float, *, with_ended: bool = False) -> dict[str, Counts]:
        """See :class:`TaskStore`. A row that is being moved may count twice."""
        staged_counts = await self.staging.count(now)
        counts = await self.table.count(now, with_ended=with_ended)
        for task, staged in staged_counts.items():
            own = counts.get(task, Counts({}, None))
            by_state = Counter[State](own.by_state)
            for state, count in staged.by_state.items():
                by_state["waiting" if state == "executing" else state] += count
            dues = [due for due in (own.oldest_due, staged.oldest_due) if due is not None]
            counts[task] = Counts(dict(by_state), min(dues, default=None), own.recent + staged.recent)
        return counts

    async def read_all(self) -> AsyncIterator[list[StoredRow]]:
        """See :class:`TaskStore`. No row may move meanwhile."""
        async for page in self.table.read_all():
            yield page
        async for page in self.staging.read_all():
            moved_rows = await self.table.get([stored.row.key for stored in page])
            if rows := [_shown(stored) for stored, moved in zip(page, moved_rows, strict=True) if moved is None]:
                yield rows

    # Writing

    async def insert(
        self, rows: Sequence[TaskRow], *, may_use_reserve: bool = False, fence: InsertFence | None = None
    ) -> list[bool]:
        """See :class:`TaskStore`."""
        keys = [row.key for row in rows if not row.has_random_id] if self.is_staging_used() else []
        taken = {stored.row.key for stored in await self.staging.get(keys) if stored is not None} if keys else ()
        if not taken:
            return await self.table.insert(rows, may_use_reserve=may_use_reserve, fence=fence)
        others = [row for row in rows if row.key not in taken]
        are_new = iter(await self.table.insert(others, may_use_reserve=may_use_reserve, fence=fence) if others else ())
        return [row.key not in taken and next(are_new) for row in rows]

    async def exchange(
        self, changes: Sequence[Change], wants: Sequence[Want] = (), claim: TaskClaim | None = None,
        turns: Mapping[str, bytes] | None = None,
    ) -> Exchanged:  # fmt: skip
        """See :class:`TaskStore`. The change of a staged row is refused, but moves that row, so the next try works."""
        staged = [old.revision.stored for old, _ in changes if type(old.revision) is _StagedRevision]
        if not staged:
            return await self.table.exchange(changes, wants, claim, turns)
        try:
            await self.take_and_move(staged)
        except Moved:
            _log.debug("another mover has advanced the fence")
        others = [change for change in changes if type(change.old.revision) is not _StagedRevision]
        exchanged = await self.table.exchange(others, wants, claim, turns) if others or wants else Exchanged([])
        revisions = iter(exchanged.revisions)
        return exchanged._replace(
            revisions=[None if type(old.revision) is _StagedRevision else next(revisions) for old, _ in changes]
        )

    # Moving

    async def take_and_move(self, rows: Sequence[StoredRow]) -> list[TaskRow]:
        """Take staged rows, also from other movers, unless they have changed. Then :meth:`move` them."""
        fence = await self.table.read_fence(FENCE, advance=any(stored.row.claim is not None for stored in rows))
        claim = replace(MOVER, number=fence.number)
        changes = [Change(stored, replace(stored.row, state="executing", claim=claim)) for stored in rows]
        revisions = (await self.staging.exchange(changes)).revisions
        taken = [
            StoredRow(new, revision)
            for (_, new), revision in zip(changes, revisions, strict=True)
            if new is not None and revision is not None
        ]
        return await self.move(taken, fence)

    async def move(self, taken: Sequence[StoredRow], fence: InsertFence) -> list[TaskRow]:
        """Move rows that were taken after the fence was read. Return those that are new in the table. Raises Moved."""
        if not taken:
            return []
        rows = [replace(_unclaimed(row), source=ENQUEUE_SOURCE + row.id.encode()) for row, _ in taken]
        inserted: list[TaskRow] = []
        while rows:
            are_new = await self.table.insert(rows, may_use_reserve=True, fence=fence)
            inserted += [row for row, is_new in zip(rows, are_new, strict=True) if is_new]
            others = [row for row, is_new in zip(rows, are_new, strict=True) if not is_new]
            rows = await self._settle_taken_ids(others, fence, inserted) if others else []
        await self.staging.exchange([Change(stored, None) for stored in taken])
        return inserted

    async def _settle_taken_ids(
        self, rows: list[TaskRow], fence: InsertFence, inserted: list[TaskRow]
    ) -> list[TaskRow]:
        """Handle rows whose ids the table has, and return the rows that have to be inserted next."""
        remaining: list[TaskRow] = []
        for row, stored in zip(rows, await self.table.get([row.key for row in rows]), strict=True):
            if stored is None:
                remaining.append(row)
            elif stored.row.is_erased:
                if await self.table.read_fence(FENCE) != fence:  # this may be the remnant of the row itself
                    raise Moved("another mover may have moved these tasks")
                change = Change(stored, new := remnants.succeed(stored.row, row))
                is_replaced = (await self.table.exchange([change])).revisions[0] is not None
                (inserted if is_replaced else remaining).append(new if is_replaced else row)
            elif self._is_rival(row, stored.row):
                remaining.append(refused := refused_copy(row))
                _log.error("%s; they are kept as the failed run %r", refused.reason, refused.id)
        return remaining

    def _is_rival(self, new: TaskRow, old: TaskRow) -> bool:
        return new.incarnation != old.incarnation and new.input != old.input and self.find_conflict(new, old)


def _is_absent(stored: StoredRow | None) -> bool:
    return stored is None or stored.row.is_erased


def _unclaimed(row: TaskRow) -> TaskRow:
    return replace(row, state="delayed" if row.due > row.enqueued else "waiting", claim=None)


def _shown(staged: StoredRow) -> StoredRow:
    return StoredRow(_unclaimed(staged.row), _StagedRevision(staged))


def refused_copy(row: TaskRow) -> TaskRow:
    """Return a failed run under a new id, which an operator can look at, and resume from its first step."""
    reason = f"{row.task} {row.id!r} was enqueued again with other arguments, which have not been run"
    return replace(
        row, id=f"{row.id[:REFUSED_ID_CHARACTERS]}~{row.incarnation}", state="failed", reason=reason, source=b"",
        error=Error("declared", reason, "InvalidArgument", reason), ended=row.enqueued,
        erase_at=row.enqueued + REFUSED_SECONDS,
    )  # fmt: skip
