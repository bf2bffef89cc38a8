"""Chooses the rows to relay next, so that an absent, slow or outdated receiver delays only its own rows.

The rows for one component are a *lane*. Lanes take turns, and a lane whose component has no worker is not read at all.
Within a lane the oldest rows go first. If some of those have to wait, the lane is also *searched*: read in the order of
its receivers, which skips all remaining rows of a blocked receiver in a single step.

In both orders, a receiver's oldest row comes first. If a row has to wait, so do the later rows for its receiver.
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
RECEIVER_MESSAGES_MAX: Final = 128
"""How many relayed and undelivered messages one receiver may have."""
COMPONENT_MESSAGES_MAX: Final = 4000
"""While a component has this many undelivered messages, each of its receivers may have only one."""
OVERHEAD_BYTES: Final = 128
"""The size of a stored message, not counting the columns of its row."""


@final
class InFlight:
    """Counts the messages in the relay's outbox, by component and receiver."""

    def __init__(self) -> None:
        self.receivers: dict[str, Counter[bytes]] = {}
        self.totals = Counter[str]()

    def add(self, component: str, receiver: bytes, count: int) -> None:
        """Add ``count`` new messages, or subtract delivered ones if ``count`` is negative."""
        receivers = self.receivers.get(component) or self.receivers.setdefault(component, Counter())
        count = max(count, -receivers[receiver])
        receivers[receiver] += count
        self.totals[component] += count
        if not receivers[receiver]:
            del receivers[receiver]

    def copy(self) -> InFlight:
        """Return a copy, which another thread may use."""
        copy = InFlight()
        copy.receivers = {component: receivers.copy() for component, receivers in self.receivers.items()}
        copy.totals = self.totals.copy()
        return copy

    def is_full(self, component: str) -> bool:
        """Return whether a component has ``RECEIVERS_MAX`` receivers with undelivered messages."""
        return len(self.receivers.get(component, ())) >= RECEIVERS_MAX

    def has_room(self, component: str, receiver: bytes) -> bool:
        """Return whether a receiver may get another message."""
        count = self.receivers[component][receiver] if component in self.receivers else 0
        return (
            count < RECEIVER_MESSAGES_MAX and self.totals[component] < COMPONENT_MESSAGES_MAX
            if count
            else not self.is_full(component)
        )


@final
class Choice:
    """The rows that one round relays, which fit into one commit. With a sync driver, they are chosen in a thread.

    ``find_obstacle(component, row)`` returns why the row cannot be delivered, or an empty string if it can. With
    ``row=None`` it answers for the whole component. ``positions`` comes from the previous round's choice.
    """

    def __init__(
        self, table: OutboxTable, in_flight: InFlight, find_obstacle: Callable[[str, OutboxRow | None], str],
        positions: Mapping[str, bytes], rows_max: int, bytes_max: float,
    ) -> None:  # fmt: skip
        self.rows: Final[dict[int, OutboxRow]] = {}
        """The chosen rows by their numbers, in the order in which they are sent."""
        self.positions = dict(positions)
        """Maps each lane's component to the receiver at which its search continues, in the order of the lanes' turns.
        """
        self.obstacles: Final[dict[str, str]] = {}
        """For each component with blocked rows, the reason why they wait."""
        self.is_searching = False
        """Whether the search of some lane has stopped at ``SEARCH_PAGES``, with pages left to read."""
        self._table = table
        self._in_flight = in_flight
        self._find_obstacle = find_obstacle
        self._rows_max = rows_max
        self._bytes_left = bytes_max
        self.is_complete = False
        """Whether the round has no room for further rows."""

    def make(self) -> Script[None]:
        """Read the lanes in turn until the round has no room for more rows."""
        waiting = dict.fromkeys((yield from self._table.components()), b"")
        earlier = {component: position for component, position in self.positions.items() if component in waiting}
        self.positions = {component: b"" for component in waiting if component not in earlier} | earlier
        for component in list(self.positions):
            if obstacle := self._find_obstacle(component, None):
                self.obstacles[component] = obstacle
            elif not (self.is_complete or self._in_flight.is_full(component)):
                count = len(self.rows)
                position = yield from self._read_lane(component, self.positions[component])
                if len(self.rows) > count:  # move the lane to the end of the order
                    del self.positions[component]
                self.positions[component] = position

    def _read_lane(self, component: str, position: bytes) -> Script[bytes]:
        """Choose rows from one lane, and return the receiver at which its search continues in the next round."""
        blocked_receivers: set[bytes] = set()
        page = yield from self._table.oldest(component, PAGE_ROWS)
        if self._take(page, blocked_receivers) is not None or not blocked_receivers:
            return position
        for _ in range(SEARCH_PAGES if len(page) == PAGE_ROWS else 0):
            page = yield from self._table.by_receiver(component, position, PAGE_ROWS)
            if (unread := self._take(page, blocked_receivers)) is not None:
                return unread.receiver
            if len(page) < PAGE_ROWS:
                return b""
            position = page[-1].receiver + b"\0"
        self.is_searching |= len(page) == PAGE_ROWS
        return position if len(page) == PAGE_ROWS else b""

    def _take(self, page: list[OutboxRow], blocked_receivers: set[bytes]) -> OutboxRow | None:
        """Choose the rows of a page that can be relayed now. Returns the first row that no longer fits, if any."""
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
                self.is_complete = True
                return row
            self.rows[row.number] = row
            self._in_flight.add(row.component, row.receiver, 1)
        return None
