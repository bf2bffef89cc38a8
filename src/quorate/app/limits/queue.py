"""The queue of a limit.

Higher priorities go first. Within a priority, groups take turns. Within a group, the oldest waiter goes first. This
module does no I/O.
"""

from __future__ import annotations

import bisect
import itertools
import math
import operator
from collections import deque
from collections.abc import Iterator
from typing import Final, final

import msgspec

from quorate.app.limits.order import FairOrder
from quorate.app.limits.records import GRANTED, RELEASED, WAITING, Bounds, Waiter
from quorate.app.limits.starts import Starts

__all__ = ["WaitQueue"]

GRANT_WINDOW_SECONDS: Final = 10.0
"""The window over which the grants per second are measured."""
ADVANCE_NOTICE_SECONDS: Final = 0.25
"""A waiter is notified this long before its expected grant, so that its worker has time to load the step's run."""
ADVANCE_NOTICES_MAX: Final = 1000
"""At most this many waiters at a time are told that their permit will come soon."""

_waiting_since: Final = operator.attrgetter("since")


@final
class _Lane:
    """The waiters of one group at one priority, oldest first.

    Granted and released entries stay in ``waiters`` until they make up most of the list. The entries before the index
    ``first`` are known to wait no longer. ``size`` counts the entries that still wait.
    """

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
        """The waiters, by group and priority. The waiters of one group at one priority are called a *lane*."""
        self._holders_per_group: dict[str, int] = {}
        self._order = FairOrder[_Lane]()
        self._lanes_of_full_groups: dict[str, dict[int, _Lane]] = {}
        """The waiters that are passed over because their group has reached ``per_group``, by group and priority."""
        self._recent_grants = Starts()
        self._unused_grants = Starts()
        self._notified_waiters: set[Waiter] = set()
        self._last_advance_notice_at = -math.inf

    def set_bounds(self, bounds: Bounds) -> None:
        """Change the bounds. Holders keep their permits, even if they exceed the new bounds."""
        if bounds != self.bounds:
            self.bounds = bounds
            for group in list(self._lanes_of_full_groups):
                self._reopen_group(group)

    def add(self, waiter: Waiter, *, is_first: bool = False) -> None:
        """Queue a waiter. If the waiter already has its permit, record it as a holder instead.

        With ``is_first``, the waiter goes before other waiters with the same ``since``, instead of after them.
        """
        if waiter.state != WAITING:
            self._add_holder(waiter)
            return
        lane = self.lanes.get((waiter.group, waiter.priority))
        if lane is None:
            lane = self.lanes[waiter.group, waiter.priority] = _Lane(waiter.group, waiter.priority)
            self._order.add(lane.priority, lane.group, lane)
        waiter.group = lane.group  # share one string among all waiters of the lane, to save memory
        insert = bisect.insort_left if is_first else bisect.insort_right
        insert(lane.waiters, waiter, lo=lane.first, key=_waiting_since)
        lane.size += 1

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter or a holder."""
        state, waiter.state = waiter.state, RELEASED
        if state == WAITING:
            self._shrink_lane(self.lanes[waiter.group, waiter.priority])
        elif state != RELEASED:
            del self.holders[waiter]
            if permits_still_held := self._holders_per_group.pop(waiter.group) - 1:
                self._holders_per_group[waiter.group] = permits_still_held
            if waiter.group in self._lanes_of_full_groups:
                self._reopen_group(waiter.group)

    def put_back(self, waiter: Waiter) -> Waiter:
        """Undo a grant: queue a copy of the holder at its old position, and return the copy. Its group goes next."""
        self.remove(waiter)
        # A copy, because the lane's list may still contain the original.
        requeued = msgspec.structs.replace(waiter, state=WAITING)
        self.add(requeued, is_first=True)
        self._order.move(waiter.priority, waiter.group, to_front=True)
        return requeued

    def grant(self, count_max: int, now: float) -> list[Waiter]:
        """Give the free permits to the next waiters, at most ``count_max``. ``now`` is a monotonic time."""
        granted: list[Waiter] = []
        if self.bounds.concurrency is not None:
            count_max = min(count_max, self.bounds.concurrency - len(self.holders))
        if len(self.lanes) == 1 and (lane := self._order.first()) is not None and lane.size <= count_max:
            granted = self._grant_whole_lane(lane)
        while len(granted) < count_max and (lane := self._order.first()) is not None:
            if self.is_full(lane.group):
                self._order.remove(lane.priority, lane.group)
                self._lanes_of_full_groups.setdefault(lane.group, {})[lane.priority] = lane
                continue
            granted.append(waiter := lane.oldest)
            waiter.state = GRANTED
            self._add_holder(waiter)
            self._order.move(lane.priority, lane.group)
            self._shrink_lane(lane)
        if granted:
            self.count_grants(now, len(granted))
        return granted

    def _grant_whole_lane(self, lane: _Lane) -> list[Waiter]:
        """Give permits to all waiters of the only lane, or to none if that would exceed ``per_group``.

        This is the usual case at a limit that does not bind, and needs no turns.
        """
        held = self._holders_per_group.get(lane.group, 0) + lane.size
        if held > (self.bounds.per_group or math.inf):
            return []
        granted = [waiter for waiter in lane.waiters if waiter.state == WAITING]
        for waiter in granted:
            waiter.state, self.holders[waiter] = GRANTED, None
        self._holders_per_group[lane.group] = held
        del self.lanes[lane.group, lane.priority]
        self._order.remove(lane.priority, lane.group)
        return granted

    def has_free_permit(self, group: str) -> bool:
        """Return whether a group could get a permit now, without passing a waiter that could use it."""
        has_room = len(self.holders) < (self.bounds.concurrency or math.inf) and not self.is_full(group)
        return has_room and self._order.first() is None

    def count_grants(self, now: float, count: int) -> None:
        """Count permits for :meth:`grants_per_second`."""
        self._recent_grants.add(now, count, shortest=GRANT_WINDOW_SECONDS / 4, longest=GRANT_WINDOW_SECONDS)

    def is_full(self, group: str) -> bool:
        """Return whether a group holds all the permits that ``per_group`` allows."""
        return self._holders_per_group.get(group, 0) >= (self.bounds.per_group or math.inf)

    def grants_per_second(self, now: float) -> float:
        """Return the recent grants per second, not counting grants that were returned unused."""
        granted = self._recent_grants.count(now, GRANT_WINDOW_SECONDS)
        unused = self._unused_grants.count(now, GRANT_WINDOW_SECONDS)
        return max(granted - unused, 0) / GRANT_WINDOW_SECONDS

    def record_unused_grant(self, now: float) -> None:
        """Note that a grant was returned before its work had begun."""
        self._unused_grants.add(now, 1, shortest=GRANT_WINDOW_SECONDS / 4, longest=GRANT_WINDOW_SECONDS)

    def take_waiters_to_notify(self, now: float) -> list[Waiter]:
        """Return the waiters that will soon get a permit at the current grant rate, except those already notified."""
        if not self.lanes or now < self._last_advance_notice_at + ADVANCE_NOTICE_SECONDS / 5:
            return []
        count = min(self._recent_grants.count(now, ADVANCE_NOTICE_SECONDS), ADVANCE_NOTICES_MAX)
        upcoming_waiters = list(itertools.islice(self._waiters_in_grant_order(), count))
        notified, self._notified_waiters, self._last_advance_notice_at = (
            self._notified_waiters,
            set(upcoming_waiters),
            now,
        )
        return [waiter for waiter in upcoming_waiters if waiter not in notified]

    def _waiters_in_grant_order(self) -> Iterator[Waiter]:
        """Yield the waiters in about the order in which they will get permits."""
        for lanes in itertools.chain(
            self._order.levels(),
            [(lane for by_priority in self._lanes_of_full_groups.values() for lane in by_priority.values())],
        ):
            round_robin = deque(map(iter, itertools.islice(lanes, ADVANCE_NOTICES_MAX)))
            while round_robin:
                if (waiter := next(lane := round_robin.popleft(), None)) is not None:
                    round_robin.append(lane)
                    yield waiter

    def _add_holder(self, waiter: Waiter) -> None:
        self.holders[waiter] = None
        self._holders_per_group[waiter.group] = self._holders_per_group.get(waiter.group, 0) + 1

    def _shrink_lane(self, lane: _Lane) -> None:
        """Count one waiter fewer for a group and priority. Remove their lane if it is now empty."""
        lane.size -= 1
        if not lane.size:
            del self.lanes[lane.group, lane.priority]
            if self._lanes_of_full_groups.get(lane.group, {}).pop(lane.priority, None) is None:
                self._order.remove(lane.priority, lane.group)
            elif not self._lanes_of_full_groups[lane.group]:
                del self._lanes_of_full_groups[lane.group]
        elif len(lane.waiters) > 2 * lane.size + 16:
            lane.waiters, lane.first = list(lane), 0

    def _reopen_group(self, group: str) -> None:
        """Let a group that had reached ``per_group`` take turns again."""
        for lane in self._lanes_of_full_groups.pop(group, {}).values():
            self._order.add(lane.priority, lane.group, lane)
