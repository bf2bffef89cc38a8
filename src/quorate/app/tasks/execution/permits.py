"""A task with ``limit=`` is claimed only with a permit, so it takes no room in a worker while it waits for one.

A worker asks for permits for each lane that it knows, and the limit decides among priorities, groups and workers.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, final

from quorate.app.limits.client import PermitClient, Ticket
from quorate.app.tasks.execution.lanes import Lanes, ProducerParts
from quorate.app.tasks.execution.room import RoomPlan
from quorate.app.tasks.row import TaskLane
from quorate.app.tasks.stores.interface import Claimed, Want

__all__ = ["LimitedTask"]

LANE_TICKETS_MAX: Final = 8
"""A worker asks for so many permits of a lane at once. If others take those rows, the next ones get the permits."""
LANES_MAX: Final = 1024
"""A worker asks for the permits of at most so many lanes of one task."""
GRANT_SECONDS: Final = 0.05
"""How long a place is kept for a permit that may be on its way. Otherwise a task without a limit is always faster."""
HOLD_SECONDS: Final = 0.1
"""How long a permit is kept while the worker has no room. Another worker may have some."""
REST_SECONDS: Final = 0.25
"""The pause after a window of lanes that all have their tickets already."""

type _Place = tuple[int, str]
"""The priority and the group of a lane."""


@final
class LimitedTask:
    """The tickets of one task in one worker."""

    def __init__(self, surroundings: ProducerParts, task: str, client: PermitClient) -> None:
        self.lanes: Final = Lanes(surroundings)
        self.tasks: Final = frozenset((task,))
        self.has_new_rows = False
        """Whether this worker has stored a waiting row since it last began to read the lanes."""
        self._task, self._client = task, client
        self._store, self._loop = surroundings.store, surroundings.tasks.loop
        self._wake: Callable[[], None] = surroundings.wake
        self._is_allowed = False
        self._tickets: dict[_Place, list[Ticket]] = {}
        self._expects_grant_until = self._resting_until = 0.0
        self._unused_since: float | None = None

    @property
    def is_idle(self) -> bool:
        """Whether this worker neither holds an unused permit, nor keeps a place for one."""
        return self._unused_since is None and time.monotonic() >= self._expects_grant_until

    def allow(self, is_allowed: bool) -> None:
        """Begin or stop to ask for permits."""
        if is_allowed != self._is_allowed:
            self._is_allowed = is_allowed
            self.lanes.forget()
            self._release_all()

    def accept_new_rows(self) -> None:
        """Let the next plan begin with a survey if there are new rows."""
        if self.has_new_rows:
            self.has_new_rows = False
            self.lanes.forget()

    def needs_lanes(self, room: RoomPlan) -> bool:
        """Return whether this worker would ask for the permit of a further lane."""
        may_ask = self._is_allowed and len(self._tickets) < LANES_MAX and time.monotonic() >= self._resting_until
        return may_ask and room.fits(self._task)

    def expect_grant(self) -> None:
        """Keep a place for a moment, because a permit has just been asked for, or been returned."""
        if self._tickets:
            self._expects_grant_until = time.monotonic() + GRANT_SECONDS
            self._loop.call_later(GRANT_SECONDS * 1.1, self._wake)

    def find_unasked(self, room: RoomPlan) -> list[_Place]:
        """Return the known lanes for which this worker should ask for permits now."""
        if not self.needs_lanes(room):
            return []
        places = [(priority, group) for priority, groups in self.lanes.known.items() for group in groups]
        unasked = [place for place in places if place not in self._tickets]
        if self.lanes.is_window and places and not unasked:
            self._pass_window(places)
            self._resting_until = time.monotonic() + REST_SECONDS
            self._loop.call_later(REST_SECONDS * 1.1, self._wake)
        return unasked

    async def ask(self, places: list[_Place], room: RoomPlan) -> None:
        """Ask for the permits of the first rows of some lanes. Their due times give them their places at the limit."""
        count = max(min(LANE_TICKETS_MAX, room.count(self.tasks) // len(places)), 1)
        fronts = await self._store.peek([TaskLane(*place, self._task) for place in places], count)
        for (priority, group), due_times in zip(places, fronts, strict=True) if self._is_allowed else ():
            if due_times:
                name = f"{self._task} (a task)"
                tickets = [self._client.ask(name, group, priority, due, self._wake) for due in due_times]
                self._tickets[priority, group] = tickets
                self._give_back_below(priority)
            else:
                self.lanes.remove(priority, group, (self._task,))
        if self.lanes.is_window:
            self._pass_window(places)
        self.expect_grant()

    def _give_back_below(self, priority: int) -> None:
        """Return the permits of lower priorities, which the limit has granted before it knew of a more urgent row."""
        for place, tickets in list(self._tickets.items()):
            if place[0] < priority and any(ticket.is_granted for ticket in tickets):
                for ticket in self._tickets.pop(place):
                    ticket.release()

    def _pass_window(self, places: list[_Place]) -> None:
        lanes = self.lanes
        for priority, group in places:
            lanes.turns.advance(self.tasks, priority, lanes.turns.order(priority, {group: self.tasks})[0])
            lanes.remove(priority, group, (self._task,))

    def plan(self, room: RoomPlan, lowest_priority: int | None) -> list[tuple[Want, list[Ticket]]]:
        """Return a want for the permits of each lane, with its tickets. Lower priorities must leave ``room`` alone."""
        wants, has_unused = [], False
        for place in sorted(self._tickets, key=lambda place: -place[0]):
            granted = [ticket for ticket in self._tickets[place] if ticket.is_granted]
            may_begin = lowest_priority is None or place[0] >= lowest_priority
            count = min(len(granted), room.count(self.tasks)) if granted and may_begin else 0
            has_unused |= len(granted) > count
            if count > 0:
                room.reserve(self.tasks, count)
                wants.append((Want(*place, (self._task,), count), granted[:count]))
                self._tickets[place] = [ticket for ticket in self._tickets[place] if ticket not in granted[:count]]
        self._tickets = {place: tickets for place, tickets in self._tickets.items() if tickets}
        self._give_up_unused(has_unused)
        if wants or not self._tickets:
            self._expects_grant_until = 0.0
        is_expected = time.monotonic() < self._expects_grant_until and room.fits(self._task)
        if is_expected and lowest_priority is not None and max(self._tickets)[0] >= lowest_priority:
            room.reserve(self.tasks, 1)
        return wants

    def _give_up_unused(self, has_unused: bool) -> None:
        if not has_unused:
            self._unused_since = None
        elif self._unused_since is None:
            self._unused_since = time.monotonic()
            self._loop.call_later(HOLD_SECONDS * 1.1, self._wake)
        elif time.monotonic() >= self._unused_since + HOLD_SECONDS:
            self._release_all()

    def note_answer(self, want: Want, claimed: Claimed) -> None:
        """Give up the other tickets of a lane that is empty."""
        for ticket in () if claimed.has_more else self._tickets.pop((want.priority, want.group), ()):
            ticket.release()

    def _release_all(self) -> None:
        tickets, self._tickets = self._tickets, {}
        self._unused_since, self._expects_grant_until = None, 0.0
        for lane_tickets in tickets.values():
            for ticket in lane_tickets:
                ticket.release()
