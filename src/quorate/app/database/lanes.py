"""Chooses the rows that are relayed next, so that a receiver that is absent, slow or too old holds up only its own.

The rows for one component are a *lane*. Lanes take turns, and one whose component has no worker is not read at all.
Within a lane the oldest rows go first. If some of those have to wait, the lane is also read in the order of its
receivers, which passes any number of rows of one receiver in a single step.

Both orders begin with the first row of each receiver. Once a row has to wait, so do the later ones of its receiver.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, final

from quorate.app.database.drivers import Script
from quorate.app.database.rows import OutboxRow, OutboxTable

__all__ = ["Choice", "InFlight"]

PAGE_ROWS: Final = 256
SEARCH_PAGES: Final = 4
"""How many pages of one lane a round reads in the order of the receivers."""
RECEIVERS_MAX: Final = 2000
"""How many receivers of one component may have messages that are relayed and not yet delivered."""
WINDOW: Final = 128
MESSAGES_MAX: Final = 4000
"""A receiver may have ``WINDOW`` such messages, but only one while its component has ``MESSAGES_MAX``."""
OVERHEAD_BYTES: Final = 128
"""What a stored message takes besides the columns of its row."""


@final
class InFlight:
    """Counts the messages in the relay's outbox, by component and receiver."""

    def __init__(self) -> None:
        self.receivers: dict[str, Counter[bytes]] = {}
        self.totals = Counter[str]()

    def add(self, component: str, receiver: bytes, count: int) -> None:
        """Count new messages, or with a negative ``count`` delivered ones."""
        receivers = self.receivers.get(component) or self.receivers.setdefault(component, Counter())
        count = max(count, -receivers[receiver])
        receivers[receiver] += count
        self.totals[component] += count
        if not receivers[receiver]:
            del receivers[receiver]

    def copy(self) -> InFlight:
        """Return counts that another thread may use."""
        copy = InFlight()
        copy.receivers = {component: receivers.copy() for component, receivers in self.receivers.items()}
        copy.totals = self.totals.copy()
        return copy

    def is_full(self, component: str) -> bool:
        """Return whether a component may get no further receiver."""
        return len(self.receivers.get(component, ())) >= RECEIVERS_MAX

    def has_room(self, component: str, receiver: bytes) -> bool:
        """Return whether a receiver may get another message."""
        count = self.receivers[component][receiver] if component in self.receivers else 0
        return count < WINDOW and self.totals[component] < MESSAGES_MAX if count else not self.is_full(component)


@final
class Choice:
    """The rows of one round, which fit into one commit. With a sync driver, a thread makes this choice.

    ``find_obstacle`` returns why no row for a component can be delivered, or why one of its rows cannot, or else an
    empty text. ``positions`` is that of the previous round.
    """

    def __init__(
        self, table: OutboxTable, in_flight: InFlight, find_obstacle: Callable[[str, OutboxRow | None], str],
        positions: Mapping[str, bytes], rows_max: int, bytes_max: float,
    ) -> None:  # fmt: skip
        self.rows: Final[dict[int, OutboxRow]] = {}
        """By number, in the order in which they are sent."""
        self.positions = dict(positions)
        """The lanes in the order of their turns, each with the receiver at which its search continues."""
        self.obstacles: Final[dict[str, str]] = {}
        """By component, why some of its rows wait."""
        self.is_searching = False
        """Whether a search has pages left."""
        self._table = table
        self._in_flight = in_flight
        self._find_obstacle = find_obstacle
        self._rows_max = rows_max
        self._bytes_left = bytes_max
        self.is_complete = False
        """Whether the round has no room for further rows."""

    def make(self) -> Script[None]:
        """Read the lanes in turn until the round is complete."""
        waiting = dict.fromkeys((yield from self._table.components()), b"")
        earlier = {component: position for component, position in self.positions.items() if component in waiting}
        self.positions = {component: b"" for component in waiting if component not in earlier} | earlier
        for component in list(self.positions):
            if obstacle := self._find_obstacle(component, None):
                self.obstacles[component] = obstacle
            elif not (self.is_complete or self._in_flight.is_full(component)):
                count = len(self.rows)
                position = yield from self._read_lane(component, self.positions[component])
                if len(self.rows) > count:  # its next turn is the last
                    del self.positions[component]
                self.positions[component] = position

    def _read_lane(self, component: str, position: bytes) -> Script[bytes]:
        """Take rows of one lane, and return where its search continues."""
        held: set[bytes] = set()
        page = yield from self._table.oldest(component, PAGE_ROWS)
        if self._take(page, held) is not None or not held:
            return position
        for _ in range(SEARCH_PAGES if len(page) == PAGE_ROWS else 0):
            page = yield from self._table.by_receiver(component, position, PAGE_ROWS)
            if (unread := self._take(page, held)) is not None:
                return unread.receiver
            if len(page) < PAGE_ROWS:
                return b""
            position = page[-1].receiver + b"\0"
        self.is_searching |= len(page) == PAGE_ROWS
        return position if len(page) == PAGE_ROWS else b""

    def _take(self, page: list[OutboxRow], held: set[bytes]) -> OutboxRow | None:
        """Take the rows that may go now. Returns the first one for which the round has no room."""
        for row in page:
            if row.receiver in held or row.number in self.rows:
                continue
            if obstacle := self._find_obstacle(row.component, row):
                self.obstacles.setdefault(row.component, obstacle)
            if obstacle or not self._in_flight.has_room(row.component, row.receiver):
                held.add(row.receiver)
                continue
            self._bytes_left -= row.size + len(row.receiver) + OVERHEAD_BYTES
            if len(self.rows) == self._rows_max or (self.rows and self._bytes_left < 0):
                self.is_complete = True
                return row
            self.rows[row.number] = row
            self._in_flight.add(row.component, row.receiver, 1)
        return None
