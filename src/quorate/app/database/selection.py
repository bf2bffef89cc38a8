"""Chooses the rows to relay next, so that an absent, slow or outdated receiver delays only its own rows.

Each row of the outbox table is addressed to a *receiver*: one key or daemon of a component. The components are read
round-robin, and a component that has no worker is not read at all. A component's rows are read oldest first.
If some of them have to wait, they are also read sorted by receiver, so that the next query can skip all
remaining rows of a blocked receiver. This second read is called the *search*.

In both orders, a receiver's oldest row comes first. If a row has to wait, so do the later rows for its receiver.

If a task has more rows than one page, each poll also looks through a part of the later ones for higher priorities.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, final

from quorate.app.database.drivers import Script
from quorate.app.database.rows import OutboxRow, OutboxTable
from quorate.app.delivery.in_flight import InFlight

__all__ = ["RowSelection"]

PAGE_ROWS: Final = 256
"""How many rows of the outbox table one query reads."""
SEARCH_PAGES: Final = 4
"""How many extra pages the relay reads for one component in one poll, to get past the rows of blocked receivers."""
LOOK_AHEAD_ROWS: Final = 8192
"""Through how many later rows of a task one poll looks. The next poll goes on from there."""
OVERHEAD_BYTES: Final = 128
"""The bytes that a stored message is assumed to need in addition to its row's ``receiver`` and ``message``."""


@final
class RowSelection:
    """Selects the rows of the relay's next round. It takes only as many as fit into one commit as messages.

    With a sync driver, the selection runs in a thread.

    ``find_obstacle(component, row)`` returns why the row cannot be delivered, or an empty string if it can. With
    ``row=None`` it answers for the whole component. ``positions`` and ``look_aheads`` are those attributes of the
    previous selection.
    """

    def __init__(
        self, table: OutboxTable, in_flight: InFlight, find_obstacle: Callable[[str, OutboxRow | None], str],
        positions: Mapping[str, bytes], look_aheads: Mapping[str, int], rows_max: int, bytes_max: float,
    ) -> None:  # fmt: skip
        self.rows: Final[dict[int, OutboxRow]] = {}
        """The chosen rows by their numbers, in the order in which they are sent."""
        self.positions = dict(positions)
        """For each component with rows, the receiver at which the search for deliverable rows continues.

        That search reads the rows sorted by receiver. The components are read in the order of this dict.
        """
        self.look_aheads: Final = dict(look_aheads)
        """For each task of the app, the number from which the next poll looks for urgent rows."""
        self.obstacles: Final[dict[str, str]] = {}
        """For each component with blocked rows, the reason why they wait."""
        self.has_unfinished_search = False
        """Whether the search for deliverable rows of some component stopped after ``SEARCH_PAGES``, with rows left."""
        self._table = table
        self._in_flight = in_flight
        self._find_obstacle = find_obstacle
        self._rows_max = rows_max
        self._bytes_left = bytes_max
        self.is_commit_full = False
        """Whether the selection has reached ``rows_max`` or ``bytes_max``, so that a row had to be left out."""

    def select(self) -> Script[None]:
        """Fill ``rows`` from one component after another, until the commit is full."""
        components = dict.fromkeys((yield from self._table.components()), b"")
        old_positions = {
            component: position for component, position in self.positions.items() if component in components
        }
        self.positions = {component: b"" for component in components if component not in old_positions} | old_positions
        for component in list(self.positions):
            if obstacle := self._find_obstacle(component, None):
                self.obstacles[component] = obstacle
            elif not (self.is_commit_full or self._in_flight.is_full(component)):
                rows_before = len(self.rows)
                position = yield from self._read_component(component, self.positions[component])
                if len(self.rows) > rows_before:  # this component has had its turn, so the next poll reads it last
                    del self.positions[component]
                self.positions[component] = position

    def _read_component(self, component: str, position: bytes) -> Script[bytes]:
        """Select rows for one component, oldest first. If some receivers are blocked, also read the rows by receiver.

        The reading by receiver begins at the receiver ``position``. Return where the next poll should continue it.
        """
        blocked_receivers: set[bytes] = set()
        page = yield from self._table.oldest(component, PAGE_ROWS)
        if len(page) == PAGE_ROWS and component in self.look_aheads:
            yield from self._select_urgent_rows(component, page)
        if self._select_rows(page, blocked_receivers) is not None or not blocked_receivers:
            return position
        for _ in range(SEARCH_PAGES if len(page) == PAGE_ROWS else 0):
            page = yield from self._table.by_receiver(component, position, PAGE_ROWS)
            if (first_left_out := self._select_rows(page, blocked_receivers)) is not None:
                return first_left_out.receiver
            if len(page) < PAGE_ROWS:
                return b""
            position = page[-1].receiver + b"\0"
        self.has_unfinished_search |= len(page) == PAGE_ROWS
        return position if len(page) == PAGE_ROWS else b""

    def _select_urgent_rows(self, task: str, oldest: list[OutboxRow]) -> Script[None]:
        start, priority = max(self.look_aheads[task], oldest[0].number), min(row.priority for row in oldest)
        page = yield from self._table.urgent(task, start, LOOK_AHEAD_ROWS, priority, self._rows_max // 2 or 1)
        self._select_rows(page, set())
        if len(page) < self._rows_max // 2:
            self.look_aheads[task] = (yield from self._table.number_after(task, start, LOOK_AHEAD_ROWS)) or 0

    def _select_rows(self, page: list[OutboxRow], blocked_receivers: set[bytes]) -> OutboxRow | None:
        """Choose the rows of a page that can be relayed now. If the commit fills up, return the first row left out."""
        for row in page:
            if row.receiver in blocked_receivers or row.number in self.rows:
                continue
            if obstacle := self._find_obstacle(row.component, row):
                self.obstacles.setdefault(row.component, obstacle)
            if obstacle or not self._in_flight.has_room(row.component, row.receiver):
                blocked_receivers.add(row.receiver)
                continue
            self._bytes_left -= row.size + len(row.receiver) + OVERHEAD_BYTES
            if len(self.rows) == self._rows_max or (self.rows and self._bytes_left < 0):
                self.is_commit_full = True
                return row
            self.rows[row.number] = row
            self._in_flight.add(row.component, row.receiver, 1)
        return None
