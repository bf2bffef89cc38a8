"""Reads the enqueued rows in a fair order, one batch at a time. Each batch is called a *turn*.

Tasks are served round-robin. Within a task, the highest priority comes first, and its groups are served round-robin.
``rows.py`` explains sections, levels and lanes.

Usually one page holds all rows. If a section has more, its turn takes the first rows of a few lanes, and its next turn
goes on with the following lanes. So a turn costs the same however many rows wait. Each lane is read from its beginning,
because a sender with a slow clock may add a row there at any time.

Rows that cannot be started stay at the front of their lanes, and would hide the rows behind them. So a turn that may
have met blocked rows also reads one more page of a *search*, which goes through the whole section over several turns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Final, NamedTuple, Protocol, final

from quorate.aio import Client
from quorate.api.core import Found
from quorate.app.delivery.relay import COMMIT_BYTES
from quorate.app.tasks.intake.listing import RowReader, name_cache_of
from quorate.app.tasks.intake.rows import INCOMING, end_of, lane_for, lane_of, level_of, rank_of, section_of, task_of
from quorate.client.keys import prefix_end
from quorate.store import KeyValue

__all__ = ["FairRowReader", "RowTurn", "in_fair_order"]

PAGE_ROWS: Final = 254
"""The largest page size, in rows. It is chosen so that deleting a full page takes exactly two transactions on Quorate's
nodes."""
FIRST_PAGE_ROWS: Final = 16
"""The number of rows in the first page. It is small because a read returns the rows' values too, whose size is not
known yet."""
LANES_PER_TURN: Final = 16

_END: Final = prefix_end(INCOMING)


class RowTurn(NamedTuple):
    """The rows of one turn."""

    rows: list[KeyValue]
    has_read_all: bool
    """Whether the turn has seen all rows that could be started at ``revision``."""
    is_empty: bool
    """Whether no rows exist at all."""
    revision: int
    has_many_rows: bool = False
    """Whether the turn has met more than a few rows, including those that cannot be started."""


class RowFilter(Protocol):
    """Tells the reader which rows the relay can start."""

    def may_start(self, task: str) -> bool:
        """Return whether any row of a task can be started now."""

    def is_blocked(self, row: KeyValue) -> bool:
        """Return whether a row cannot be started now, although others of its task can."""

    def has_many_failures(self, task: str) -> bool:
        """Return whether so many starts of a task have failed that further failures leave their rows in place."""


@final
class _SectionCursor:
    """The positions at which the next turn continues in a section that has more than a page of rows."""

    def __init__(self) -> None:
        self.next_lanes: dict[bytes, bytes] = {}
        """Maps each partly served level to the position of the lane at which its next turn begins."""
        self.lane_count = LANES_PER_TURN
        """The number of lanes in the last turn. The next turn divides its page by this number."""
        self.search = b""


@final
class FairRowReader:
    """Reads one relay's rows, a turn at a time. ``client`` is in the app's namespace.

    Rows whose names are in ``hidden_names`` count as deleted. The caller may add names between turns.
    """

    def __init__(self, client: Client, filter: RowFilter, hidden_names: Collection[bytes] = ()) -> None:
        self._name_cache = name_cache_of(client)
        self._reader: RowReader = self._name_cache or client
        self._filter = filter
        self._hidden_names = hidden_names
        self._position = INCOMING
        """Where the next turn begins to read."""
        self._page_rows = FIRST_PAGE_ROWS
        self._sections: dict[bytes, _SectionCursor] = {}
        self._unanswered_names: Collection[bytes] = ()

    async def read_next(self, unanswered_names: Collection[bytes]) -> RowTurn:
        """Return the rows of the next turn, without the ``unanswered_names``, whose starts have no answer yet."""
        self._unanswered_names = unanswered_names
        has_many_rows = False
        if self._name_cache is not None:
            await self._name_cache.refresh()
        # Read from the position to the end, and then from the beginning, until a page has rows that can be relayed.
        is_whole_pass, is_searching, revision = self._position == INCOMING, False, 0
        while True:
            start = self._position
            page = await self._read(start, _END, self._page_rows)
            revision = revision or page.revision
            has_many_rows |= page.more or len(page) > FIRST_PAGE_ROWS
            if not page.more:
                rows, self._position = self._select(page), INCOMING
                if start == INCOMING:
                    self._sections.clear()
            elif (last := section_of(page[-1].key)) != section_of(page[0].key):
                rows, self._position = self._select([row for row in page if row.key < last]), last
            elif self._filter.may_start(task_of(last)):
                rows, self._position = await self._read_section(last, page), end_of(last)
                is_searching |= bool(self._sections[last].search)
            else:
                rows, self._position = [], end_of(last)
            if rows and page.more:
                rows += await self._read_new_section(task_of(rows[-1].key))
            if rows or (is_whole_pass and not page.more):
                has_read_all = is_whole_pass and not (page.more or is_searching)
                return RowTurn(rows, has_read_all, start == INCOMING and not page, revision, has_many_rows)
            is_whole_pass |= not page.more

    async def _read_new_section(self, task: str) -> list[KeyValue]:
        """After reading a task's section with old-style names, return the next rows of its other section.

        Both sections have to share a turn. Otherwise the old rows would use up all starts that the task is allowed.
        """
        prefix = section_of(lane_for(task, 0, ""))
        if self._position > prefix:
            return []
        page = await self._read(prefix, end_of(prefix), self._page_rows)
        self._position = end_of(prefix)
        return await self._read_section(prefix, page) if page.more else self._select(page)

    async def _read(self, start: bytes, end: bytes, count: int) -> Found:
        """Return at least ``count`` rows, if the range has that many. Rows with unanswered starts do not count."""
        page = await self._read_visible(start, end, count)
        if page.more and page[0].key in self._unanswered_names and self._filter.may_start(task_of(page[0].key)):
            lane = lane_of(page[0].key)
            page = await self._read_visible(
                start, end, count + sum(name.startswith(lane) for name in self._unanswered_names)
            )
        if page:
            fitting = 1 + COMMIT_BYTES // max([len(row.value) + 1 for row in page])
            self._page_rows = min(PAGE_ROWS, 2 * self._page_rows, fitting)
        return page

    async def _read_visible(self, start: bytes, end: bytes, count: int) -> Found:
        """Return the first ``count`` rows of a range that are not hidden."""
        first = page = await self._reader.range(start, end, limit=count)
        if not self._hidden_names:
            return page
        rows: list[KeyValue] = []
        while True:
            rows += [row for row in page if row.key not in self._hidden_names]
            if len(rows) >= count or not page.more:
                return Found(rows[:count], more=page.more or len(rows) > count, revision=first.revision)
            page = await self._reader.range(page[-1].key + b"\0", end, limit=min(2 * len(page), PAGE_ROWS))

    def _select(self, rows: list[KeyValue]) -> list[KeyValue]:
        tasks = [task_of(row.key) for row in rows]
        may_start = {task: self._filter.may_start(task) for task in dict.fromkeys(tasks)}
        return [
            row
            for row, task in zip(rows, tasks, strict=True)
            if may_start[task] and row.key not in self._unanswered_names and not self._filter.is_blocked(row)
        ]

    async def _read_section(self, prefix: bytes, page: Found) -> list[KeyValue]:
        """Return the rows for this turn from a section that is larger than ``page``, its first page."""
        section, usable = self._sections.setdefault(prefix, _SectionCursor()), self._select(page)
        # A level that ends within the page has been read completely, so take all its usable rows. Only the page's last
        # level is read lane by lane.
        level = level_of(page[-1].key)
        urgent = [row for row in usable if not row.key.startswith(level)]
        first_lane = lane_of(next(row.key for row in page if row.key.startswith(level)))
        section.next_lanes = {lower: position for lower, position in section.next_lanes.items() if lower >= level}
        share, rows = max(self._page_rows // section.lane_count, 1), list[KeyValue]()
        position, section.lane_count = max(section.next_lanes.pop(level, b""), end_of(first_lane)), 0
        while section.lane_count < LANES_PER_TURN and len(rows) < 2 * self._page_rows:
            part = await self._read(position, end_of(level), share) if position < end_of(level) else []
            section.lane_count += 1
            if not part:  # the first lane has its turn last, because the page has its rows already
                rows += [row for row in usable if row.key.startswith(first_lane)][:share]
                break
            rows += part
            position = end_of(lane_of(part[-1].key))
        else:
            section.next_lanes[level] = position
        if self._filter.has_many_failures(task_of(prefix)) or any(map(self._filter.is_blocked, rows + page)):
            rows += await self._search(section, max(section.search, prefix), end_of(prefix))
        else:
            section.search = b""
        return self._select(list({row.key: row for row in urgent + rows}.values()))

    async def _search(self, section: _SectionCursor, start: bytes, end: bytes) -> Found:
        page = await self._read(start, end, self._page_rows)
        section.search = page[-1].key + b"\0" if page.more else b""
        return page


def in_fair_order(names: list[bytes]) -> list[bytes]:
    """Sort the names of rows by priority, and then by their places in their lanes. Ties keep their order."""
    if len(names) < 2 or lane_of(min(names)) == lane_of(max(names)):
        return names
    counts, ranks = Counter[bytes](), {}
    for name in names:
        counts[lane := lane_of(name)] += 1
        ranks[name] = rank_of(name), counts[lane]
    return sorted(names, key=ranks.__getitem__)
