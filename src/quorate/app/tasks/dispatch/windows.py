"""The part of a task's backlog that its dispatcher keeps in memory. Pure: it says what to read, and is given the rows.

Reads go on from where the last one ended, and owners report the rows that they write. So no read starts among the rows
that were just deleted, which PostgreSQL would have to skip for as long as an old transaction is open.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Container
from typing import Final, NamedTuple, final

from quorate.app.tasks.dispatch.messages import TaskRow
from quorate.app.workflows.journal.backlog import WAITING, lane_of, level_of
from quorate.client.keys import prefix_end

__all__ = ["LaneWindow", "RangeRead", "TaskWindow"]

LANE_ROWS_MAX: Final = 32
"""How many rows of one lane are in memory."""
_WAITING_END: Final = prefix_end(WAITING)


class RangeRead(NamedTuple):
    """A read of a task's rows from ``start`` up to ``end``. Nothing may change until ``fill`` has got those rows."""

    task: str
    start: bytes
    end: bytes
    limit: int
    fill: Callable[[list[TaskRow]], None]
    reverse: bool = False


@final
class LaneWindow:
    """The first rows of a lane. ``unread`` is the position from which the store may have more, or None."""

    __slots__ = ("prefix", "rows", "task", "unread")

    def __init__(self, task: str, prefix: bytes, unread: bytes | None = None) -> None:
        self.task: Final = task
        self.prefix: Final = prefix
        self.unread = unread
        self.rows: Final[list[TaskRow]] = []

    @property
    def is_low(self) -> bool:
        """Whether the window is at least half empty, and the store may have more rows."""
        return self.unread is not None and len(self.rows) <= LANE_ROWS_MAX // 2

    def add(self, row: TaskRow) -> None:
        """Add a row, unless a later read will find it."""
        if (self.unread is None or row.position < self.unread) and row not in self.rows:
            bisect.insort(self.rows, row)
            if len(self.rows) > LANE_ROWS_MAX:
                self.unread = self.rows.pop().position

    def discard(self, row: TaskRow) -> None:
        """Remove a row, if it is here."""
        if row in self.rows:
            self.rows.remove(row)

    def read_more(self, omitted: Container[TaskRow] = ()) -> RangeRead:
        """Return the read of the next rows. The window must not be full."""

        def fill(rows: list[TaskRow]) -> None:
            self.unread = rows[-1].position + b"\0" if len(rows) == limit else None
            self.rows.extend(row for row in rows if row not in omitted)

        assert self.unread is not None, "there is more to read"
        limit = LANE_ROWS_MAX - len(self.rows)
        return RangeRead(self.task, self.unread, prefix_end(self.prefix), limit, fill)


@final
class TaskWindow:
    """Some lanes of the waiting runs of one task. A lane that is not in ``lanes`` is *hidden*.

    No hidden lane has a higher priority than an open one. While a priority has hidden lanes, it is served in *rounds*:
    a scan opens its lanes in the order of the index, and each is hidden again after one turn::

        ──────────────┬───────────────────────────┬──────────────────────┬────────────────────▶ index
         all are open │ open, or for a later round │ for this round       │ for a later round
                   skipped                       scan                round_end

    ``on_open`` is called for each new lane. Reads leave out the rows in ``omitted``. The first round begins at the lane
    ``resume_at``, if no lane has a higher priority than that one.
    """

    def __init__(
        self, task: str, on_open: Callable[[LaneWindow], None], omitted: Container[TaskRow], *, is_empty: bool,
        resume_at: bytes | None = None,
    ) -> None:  # fmt: skip
        self.lanes: Final[dict[bytes, LaneWindow]] = {}
        self._task = task
        self._on_open = on_open
        self._omitted = omitted
        self._scan: bytes | None = None if is_empty else WAITING
        self._skipped: bytes | None = None
        self._round_end: bytes | None = None
        """Fixed early in a round, so that new groups with ever higher names cannot prolong it."""
        self._page_rows = LANE_ROWS_MAX // 4 + 1
        self._resume_at = resume_at

    @property
    def next_turn(self) -> bytes | None:
        """The lane at which a window that replaces this one has to go on with the round, or None if there is none."""
        return next(iter(self.lanes), self._resume_at) if self.has_hidden_lanes else None

    @property
    def has_hidden_lanes(self) -> bool:
        """Whether the store may have lanes that are not open."""
        return self._scan is not None or self._skipped is not None

    def is_crowded(self, prefix: bytes) -> bool:
        """Return whether there may be hidden lanes with at least the priority of this lane."""
        first_hidden = self._skipped or self._scan
        return first_hidden is not None and level_of(first_hidden) <= level_of(prefix)

    def add(self, row: TaskRow) -> LaneWindow | None:
        """Add a row, and return its lane if that is open."""
        prefix = lane_of(row.name)
        if prefix not in self.lanes:
            if self.is_crowded(prefix):
                self.note_hidden(prefix)
                return None
            self._open(prefix, None)
        self.lanes[prefix].add(row)
        return self.lanes[prefix]

    def note_hidden(self, prefix: bytes) -> None:
        """Note that a hidden lane has rows, so that a later scan opens it."""
        if prefix < (self._skipped or self._scan or _WAITING_END):
            if self._skipped is None or level_of(prefix) != level_of(self._skipped):
                self._round_end = None
            self._skipped = prefix

    def _open(self, prefix: bytes, unread: bytes | None) -> None:
        self.lanes[prefix] = LaneWindow(self._task, prefix, unread)
        self._on_open(self.lanes[prefix])

    def read_lanes(self) -> RangeRead:
        """Return the next read that looks for hidden lanes."""
        if self._skipped is not None:
            level_end = prefix_end(level_of(self._skipped))
            if self._scan is None or self._scan >= (self._round_end or level_end):
                self._scan, self._skipped, self._round_end = self._skipped, None, None
            elif self._round_end is None:
                return RangeRead(self._task, self._scan, level_end, 1, self._set_round_end, reverse=True)
        assert self._scan is not None, "there may be hidden lanes"
        return RangeRead(self._task, self._scan, self._round_end or _WAITING_END, self._page_rows, self._open_lanes)

    def _set_round_end(self, rows: list[TaskRow]) -> None:
        self._round_end = prefix_end(lane_of(rows[0].name)) if rows else self._scan

    def _open_lanes(self, rows: list[TaskRow]) -> None:
        resume_at, self._resume_at = self._resume_at, None
        if resume_at and rows and level_of(resume_at) <= (first := lane_of(rows[0].name)) < resume_at:
            self._skipped, self._scan = first, resume_at
            return
        lanes = {prefix: list(part) for prefix, part in itertools.groupby(rows, lambda row: lane_of(row.name))}
        cut_lane = lane_of(rows[-1].name) if len(rows) == self._page_rows else None
        for prefix, part in lanes.items():
            if prefix not in self.lanes:
                self._open(prefix, rows[-1].position + b"\0" if prefix == cut_lane else None)
                self.lanes[prefix].rows.extend(row for row in part if row not in self._omitted)
        self._scan = self._round_end if cut_lane is None else prefix_end(cut_lane)
        # A round uses one row of each lane, so long pages pay only while the lanes are short.
        self._page_rows = min(max(2 * len(lanes), 2), LANE_ROWS_MAX)
