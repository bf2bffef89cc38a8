"""Reads the ended runs of several workflows and tasks in the order of their ends.

The indexes are sorted by start time. No run ends before it starts, so a run can be returned once every index
has been read up to that run's end time. The erasure reminders cannot provide this order, because their due times depend
on ``retention``, which may have changed.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple, final

import msgspec

from quorate.app.core.records.head import decode_head
from quorate.app.model.search import index_prefix
from quorate.app.state.store import IndexRange, IndexStore, Match
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.values.terms import encode_part

__all__ = ["ERASABLE_STATUSES", "EndedRun", "OldestRuns", "decode_times", "runs_with_status"]

ERASABLE_STATUSES: Final[tuple[Literal["completed", "canceled"], ...]] = ("completed", "canceled")
"""The statuses to which ``min_retention`` applies."""
FIRST_PAGE_RUNS: Final = 8
PAGE_RUNS: Final = 256
BUFFERED_RUNS_MAX: Final = 20_000
"""How many runs are buffered in order to sort them by end time. If more runs than this overlapped in time, they are
returned roughly in the order of their start times instead."""


class EndedRun(NamedTuple):
    """A run and its end time. If the stored end time differs later, the run was resumed or its id was reused."""

    ended: float
    workflow: str
    key: bytes


class RunTimes(msgspec.Struct, gc=False):
    """The times in a ``RunRecord``."""

    started: float
    ended: float


class _Cursor(NamedTuple):
    """The unread part of an index. None of its runs has started before ``started``."""

    started: float
    workflow: str
    start: bytes
    end: bytes
    page_runs: int = FIRST_PAGE_RUNS
    status: Literal["completed", "canceled"] | None = None
    """Set for a task. ``start`` is then the id of the last run that was read, and ``started`` is its time."""


_decode: Final = msgspec.msgpack.Decoder(RunTimes).decode


def runs_with_status(workflow: str, status: str, started_by: float | None = None) -> IndexRange:
    """Return the range of the index that has a workflow's runs with one status."""
    prefix = index_prefix("by_status", 1) + encode_part(status)
    end = b"\xff" if started_by is None else encode_part(math.nextafter(started_by, math.inf))
    return IndexRange(workflow, "by_status", prefix, prefix + end)


def decode_times(match: Match) -> RunTimes | None:
    """Return the times of an ended run, or None if the run has changed since its index row was read."""
    try:
        head = decode_head(match.head)
        return _decode(head.value[0]) if match.name in head.indexed else None
    except msgspec.DecodeError:
        return None


@final
class OldestRuns:
    """One pass over completed and canceled runs. ``cutoffs`` has the latest end time to include, by workflow.

    ``tasks`` are the names among them whose runs are in ``rows``.
    If an index is still being built, this pass misses some runs, and a later pass finds them.
    """

    def __init__(
        self, store: IndexStore, cutoffs: Mapping[str, float], rows: TaskStore | None, tasks: Collection[str]
    ) -> None:  # fmt: skip
        self._store, self._rows = store, rows
        self._cutoffs = cutoffs
        self._cursors = sorted(
            _Cursor(-math.inf, name, b"", status.encode(), FIRST_PAGE_RUNS, status)
            if name in tasks
            else _Cursor(-math.inf, name, index.start, index.end, FIRST_PAGE_RUNS)
            for name, cutoff in cutoffs.items()
            for status in ERASABLE_STATUSES
            for index in [runs_with_status(name, status, cutoff)]
        )
        self._runs: list[EndedRun] = []
        """The runs that were read but not returned yet. This list and ``_cursors`` are heaps."""
        self._runs_max = BUFFERED_RUNS_MAX + PAGE_RUNS * len(self._cursors)

    async def take(self, count: int) -> list[EndedRun]:
        """Return up to ``count`` more runs, oldest first. A shorter list, or an error of the store, ends the pass."""
        oldest: list[EndedRun] = []
        runs, cursors = self._runs, self._cursors
        while len(oldest) < count and (runs or cursors):
            if runs and (not cursors or runs[0].ended <= cursors[0].started or len(runs) >= self._runs_max):
                oldest.append(heapq.heappop(runs))
            else:
                cursor = heapq.heappop(cursors)
                await (self._read_page if cursor.status is None else self._read_rows)(cursor)
        return oldest

    async def _read_page(self, cursor: _Cursor) -> None:
        started, workflow, start, end, page_runs, _ = cursor
        matches, _ = await self._store.search(IndexRange(workflow, "by_status", start, end), page_runs, False)
        for match in matches:
            if (times := decode_times(match)) is not None:
                started = times.started
                if times.ended <= self._cutoffs[workflow]:
                    heapq.heappush(self._runs, EndedRun(times.ended, workflow, match.key))
        if len(matches) == page_runs:
            start = matches[-1].name + matches[-1].key + b"\0"
            heapq.heappush(self._cursors, _Cursor(started, workflow, start, end, min(2 * page_runs, PAGE_RUNS)))

    async def _read_rows(self, cursor: _Cursor) -> None:
        assert self._rows is not None, "a worker with tasks has their store"
        assert cursor.status is not None, "the cursor is that of a task"
        task, cutoff = cursor.workflow, self._cutoffs[cursor.workflow]
        after = (cursor.started, cursor.start.decode()) if cursor.start else None
        page = await self._rows.list_rows(task, cursor.status, after=after, reverse=False, limit=cursor.page_runs)
        for row, _ in page:
            if row.ended is not None and row.ended <= cutoff and not row.is_erased:
                heapq.heappush(self._runs, EndedRun(row.ended, task, row.id.encode()))
        if len(page) == cursor.page_runs and (last := page[-1].row).enqueued <= cutoff:
            page_runs = min(2 * cursor.page_runs, PAGE_RUNS)
            heapq.heappush(
                self._cursors, cursor._replace(started=last.enqueued, start=last.id.encode(), page_runs=page_runs)
            )
