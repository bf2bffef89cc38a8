"""The order of a limit: higher priorities first; within one, groups take turns; within a group, first come. Pure."""

from __future__ import annotations

import bisect
import itertools
import math
import operator
from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Final, final

import msgspec

from quorate.app.limits.records import GRANTED, RELEASED, WAITING, Bounds, Waiter
from quorate.app.limits.starts import Starts

__all__ = ["WaitQueue"]

PACE_SECONDS: Final = 10.0
SOON_SECONDS: Final = 0.25
"""A waiter is told this long before its expected turn, so that its run is loaded by then."""
SOON_MAX: Final = 1000

_since: Final = operator.attrgetter("since")


@final
class _Lane:
    """The waiters of one group at one priority. Released ones stay until they are in front, or are the majority."""

    __slots__ = ("first", "group", "priority", "size", "waiters")

    def __init__(self, group: str, priority: int) -> None:
        self.group, self.priority = group, priority
        self.waiters: list[Waiter] = []
        self.first = self.size = 0

    def __iter__(self) -> Iterator[Waiter]:
        waiters = self.waiters
        return (waiters[at] for at in range(self.first, len(waiters)) if waiters[at].state == WAITING)

    @property
    def oldest(self) -> Waiter:
        while self.waiters[self.first].state != WAITING:
            self.first += 1
        return self.waiters[self.first]


@final
class WaitQueue:
    """The waiters and the holders of a limit. It applies ``concurrency`` and ``per_group``, but no rate."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self.holders: Final[dict[Waiter, None]] = {}
        self.lanes: Final[dict[tuple[str, int], _Lane]] = {}
        self._held: dict[str, int] = {}
        self._turns: dict[int, OrderedDict[str, _Lane]] = {}
        """The lanes of each priority, in the order of their turns."""
        self._priorities: list[int] = []
        self._full: dict[str, dict[int, _Lane]] = {}
        """The lanes that have left their turns, because their group has all its permits."""
        self._pace = Starts()
        self._unused = Starts()
        self._told: set[Waiter] = set()
        self._told_at = -math.inf

    def set_bounds(self, bounds: Bounds) -> None:
        """Change the bounds. Holders beyond the new ones keep their permits."""
        if bounds != self.bounds:
            self.bounds = bounds
            for group in list(self._full):
                self._reopen(group)

    def add(self, waiter: Waiter, *, is_first: bool = False) -> None:
        """Add a waiter, or a holder if it has a permit already. ``is_first`` puts it before others of the same time."""
        if waiter.state != WAITING:
            self._hold(waiter)
            return
        lane = self.lanes.get((waiter.group, waiter.priority))
        if lane is None:
            lane = self.lanes[waiter.group, waiter.priority] = _Lane(waiter.group, waiter.priority)
            self._join_turns(lane)
        waiter.group = lane.group  # so that a long queue has one copy of the text
        insert = bisect.insort_left if is_first else bisect.insort_right
        insert(lane.waiters, waiter, lo=lane.first, key=_since)
        lane.size += 1

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter or a holder."""
        state, waiter.state = waiter.state, RELEASED
        if state == WAITING:
            self._shrink(self.lanes[waiter.group, waiter.priority])
        elif state != RELEASED:
            del self.holders[waiter]
            if held := self._held.pop(waiter.group) - 1:
                self._held[waiter.group] = held
            self._reopen(waiter.group)

    def put_back(self, waiter: Waiter) -> Waiter:
        """Undo a grant. Returns a new waiter at the holder's old position, whose group has the next turn."""
        self.remove(waiter)
        again = msgspec.structs.replace(waiter, state=WAITING)  # its lane may still list the granted one
        self.add(again, is_first=True)
        self._turns[waiter.priority].move_to_end(waiter.group, last=False)
        return again

    def grant(self, room: int, now: float) -> list[Waiter]:
        """Give the free permits to the next waiters, at most ``room``. ``now`` is a monotonic time."""
        granted: list[Waiter] = []
        if self.bounds.concurrency is not None:
            room = min(room, self.bounds.concurrency - len(self.holders))
        while len(granted) < room and self._priorities:
            turns = self._turns[self._priorities[-1]]
            lane = next(iter(turns.values()))
            if self.is_full(lane.group):
                self._leave_turns(lane)
                self._full.setdefault(lane.group, {})[lane.priority] = lane
                continue
            granted.append(waiter := lane.oldest)
            waiter.state = GRANTED
            self._hold(waiter)
            turns.move_to_end(lane.group)
            self._shrink(lane)
        if granted:
            self._pace.add(now, len(granted), shortest=PACE_SECONDS / 4, longest=PACE_SECONDS)
        return granted

    def is_full(self, group: str) -> bool:
        """Return whether a group has all the permits that ``per_group`` allows."""
        return self._held.get(group, 0) >= (self.bounds.per_group or math.inf)

    def pace(self, now: float) -> float:
        """Return the recent grants per second, without those that were not used."""
        return max(self._pace.count(now, PACE_SECONDS) - self._unused.count(now, PACE_SECONDS), 0) / PACE_SECONDS

    def count_unused(self, now: float) -> None:
        """Note that a grant was returned before its work had begun."""
        self._unused.add(now, 1, shortest=PACE_SECONDS / 4, longest=PACE_SECONDS)

    def soon(self, now: float) -> list[Waiter]:
        """Return the waiters whose turn is near at the present pace, except those that the last call returned."""
        if not self.lanes or now < self._told_at + SOON_SECONDS / 5:
            return []
        near = list(itertools.islice(self._upcoming(), min(self._pace.count(now, SOON_SECONDS), SOON_MAX)))
        told, self._told, self._told_at = self._told, set(near), now
        return [waiter for waiter in near if waiter not in told]

    def _upcoming(self) -> Iterator[Waiter]:
        ready = (self._turns[priority].values() for priority in reversed(self._priorities))
        for lanes in itertools.chain(ready, [(lane for full in self._full.values() for lane in full.values())]):
            turns = deque(map(iter, itertools.islice(lanes, SOON_MAX)))
            while turns:
                if (waiter := next(lane := turns.popleft(), None)) is not None:
                    turns.append(lane)
                    yield waiter

    def _hold(self, waiter: Waiter) -> None:
        self.holders[waiter] = None
        self._held[waiter.group] = self._held.get(waiter.group, 0) + 1

    def _shrink(self, lane: _Lane) -> None:
        lane.size -= 1
        if not lane.size:
            del self.lanes[lane.group, lane.priority]
            if self._full.get(lane.group, {}).pop(lane.priority, None) is None:
                self._leave_turns(lane)
            elif not self._full[lane.group]:
                del self._full[lane.group]
        elif len(lane.waiters) > 2 * lane.size + 16:
            lane.waiters, lane.first = list(lane), 0

    def _reopen(self, group: str) -> None:
        for lane in self._full.pop(group, {}).values():
            self._join_turns(lane)

    def _join_turns(self, lane: _Lane) -> None:
        if lane.priority not in self._turns:
            self._turns[lane.priority] = OrderedDict()
            bisect.insort(self._priorities, lane.priority)
        self._turns[lane.priority][lane.group] = lane

    def _leave_turns(self, lane: _Lane) -> None:
        turns = self._turns[lane.priority]
        del turns[lane.group]
        if not turns:
            del self._turns[lane.priority]
            del self._priorities[bisect.bisect_left(self._priorities, lane.priority)]
