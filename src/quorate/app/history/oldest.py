"""Reads the ended runs of several workflows in the order of their ends.

The index ``by_status`` is sorted by start time. No run ends before it starts, so a run can be returned once every index
has been read up to that run's end time. The erasure reminders cannot provide this order, because their due times depend
on ``retention``, which may have changed.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping
from typing import Final, NamedTuple, final

import msgspec

from quorate.app.core.records.head import decode_head
from quorate.app.model.search import index_prefix
from quorate.app.state.store import IndexRange, IndexStore, Match
from quorate.app.values.terms import encode_part

__all__ = ["ERASABLE_STATUSES", "EndedRun", "OldestRuns", "decode_times", "runs_with_status"]

ERASABLE_STATUSES: Final = ("completed", "canceled")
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

    If an index is still being built, this pass misses some runs, and a later pass finds them.
    """

    def __init__(self, store: IndexStore, cutoffs: Mapping[str, float]) -> None:
        self._store = store
        self._cutoffs = cutoffs
        ranges = [
            runs_with_status(name, status, cutoff) for name, cutoff in cutoffs.items() for status in ERASABLE_STATUSES
        ]
        self._cursors = sorted(_Cursor(-math.inf, rows.component, rows.start, rows.end) for rows in ranges)
        self._runs: list[EndedRun] = []
        """The runs that were read but not returned yet. This list and ``_cursors`` are heaps."""
        self._runs_max = BUFFERED_RUNS_MAX + PAGE_RUNS * len(ranges)

    async def take(self, count: int) -> list[EndedRun]:
        """Return up to ``count`` more runs, oldest first. A shorter list, or an error of the store, ends the pass."""
        oldest: list[EndedRun] = []
        runs, cursors = self._runs, self._cursors
        while len(oldest) < count and (runs or cursors):
            if runs and (not cursors or runs[0].ended <= cursors[0].started or len(runs) >= self._runs_max):
                oldest.append(heapq.heappop(runs))
            else:
                await self._read_page(heapq.heappop(cursors))
        return oldest

    async def _read_page(self, cursor: _Cursor) -> None:
        started, workflow, start, end, page_runs = cursor
        matches, _ = await self._store.search(IndexRange(workflow, "by_status", start, end), page_runs, False)
        for match in matches:
            if (times := decode_times(match)) is not None:
                started = times.started
                if times.ended <= self._cutoffs[workflow]:
                    heapq.heappush(self._runs, EndedRun(times.ended, workflow, match.key))
        if len(matches) == page_runs:
            start = matches[-1].name + matches[-1].key + b"\0"
            heapq.heappush(self._cursors, _Cursor(started, workflow, start, end, min(2 * page_runs, PAGE_RUNS)))
