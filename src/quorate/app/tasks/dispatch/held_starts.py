"""Lets the relayed starts of quick tasks wait in their owner's memory until it has room for them.

Such a start is stored as executing. That saves the commit of a waiting run, its offer and its token, which cost more
than a quick task itself. A held start has changed nothing, and its row still exists. So a crash loses nothing, and the
task counts as incoming. The relay has a bound on its unanswered starts, and so sends them at the pace of the workers.

No dispatcher knows of a held start, and no other worker can take it. So whenever that could matter, the start is
*released*: it gets no permit, and enters the backlog as any other start does.

A cancel has to wait for the run of its task, and so would always come too late. Therefore a cancel or a status that
finds no run *hurries* the task: no owner holds any of its starts that were enqueued until then.
"""

from __future__ import annotations

import asyncio
import bisect
import math
import operator
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, final

from quorate.app.limits.order import FairOrder
from quorate.app.runtime.activation import Activation
from quorate.app.tasks.dispatch.admission import Admission, TaskPermit
from quorate.app.tasks.dispatch.messages import TaskRow
from quorate.app.workflows.journal.backlog import lane_of, split_lane, time_of

__all__ = ["TURN_SECONDS", "HeldStarts"]

CHECK_SECONDS: Final = 0.04
TURN_CHECKS: Final = 3
TURN_SECONDS: Final = TURN_CHECKS * CHECK_SECONDS
"""The starts of a group are released if it has had no turn for this long. Counting checks, and not time, gives a
stalled event loop the chance to end its attempts."""
HOLD_SECONDS: Final = 0.4
"""A start is released after this long, because another worker may have room. That time begins anew with each offer of
an older task. Otherwise the relay would keep a backlog filled once it has formed."""
HOLD_COMMITS: Final = 64
"""If the store is slow, a start may be held for this many commits instead. The relay's open starts need about half."""
HOLD_SECONDS_MAX: Final = 2.0
"""No start is held longer than this, which is well before its relay gives up on the answer."""


class _Start(NamedTuple):
    due: float
    held_at: float
    task: str
    activation: Activation
    permit: asyncio.Future[TaskPermit | None]


_due_of: Final = operator.attrgetter("due")


@final
class HeldStarts:
    """The held starts of one queue. ``admit`` returns a permit if there is room that no waiting run can use."""

    def __init__(self, admission: Admission, admit: Callable[[str], TaskPermit | None]) -> None:
        self._admission, self._admit = admission, admit
        self._loop = asyncio.get_running_loop()
        self.lanes: Final[dict[tuple[int, str], deque[_Start]]] = {}
        """The starts of each priority and group, oldest first."""
        self._order = FairOrder[tuple[int, str]]()
        self._is_serve_due = False
        self._last_permit: TaskPermit | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._turns: deque[set[tuple[int, str | None]]] = deque([set()], maxlen=TURN_CHECKS)
        """The lanes that had a turn before each recent check. That of a held start counts for all groups (None)."""
        self._top_priority: int | None = None
        """The highest priority that was held since the timer began. The relay may have more of those starts."""
        self._offered_priority: int | None = None
        """The priority of the last offer, while runs wait in the backlog."""
        self._offered_at = self._offered_due = -math.inf
        """When the last offer arrived, and when its task became due."""

    async def wait(self, task: str, priority: int, group: str, due: float, activation: Activation) -> TaskPermit | None:
        """Return the permit of a start once it has its turn, or None if it has to enter the backlog."""
        if not self.lanes and (permit := self._admit(task)) is not None:
            return permit
        is_urgent = self._offered_priority is not None and priority > self._offered_priority
        if is_urgent or not self._admission.is_quick(task):
            self.release()  # or this start would overtake them
            return None
        start = _Start(due, time.monotonic(), task, activation, self._loop.create_future())
        if (lane := self.lanes.get((priority, group))) is None:
            lane = self.lanes[priority, group] = deque()
            self._order.add(priority, group, (priority, group))
            self._top_priority = priority if self._top_priority is None else max(priority, self._top_priority)
        bisect.insort(lane, start, key=_due_of)
        self._timer = self._timer or self._loop.call_later(CHECK_SECONDS, self._check)
        try:
            return await start.permit
        except asyncio.CancelledError:
            if not start.permit.cancelled() and (permit := start.permit.result()) is not None:
                permit.release()
            raise

    def note_room(self) -> None:
        """Give free room to the next starts, in the next pass of the event loop.

        That waits while the last starts are being stored. The attempts then begin and end together, so their ends and
        the next starts share one transaction.
        """
        if self.lanes and not self._is_serve_due and not (self._last_permit and self._last_permit.is_starting):
            self._is_serve_due = True
            self._loop.call_soon(self._serve)

    def _serve(self) -> None:
        self._is_serve_due = False
        while (place := self._order.first()) is not None:
            start, permit = self.lanes[place][0], None
            if not _is_in_the_way(start):
                if (permit := self._admit(start.task)) is None:
                    return
                self._turns[-1].add((place[0], None))
                self._order.move(*place)
                self._last_permit = permit
            self._answer(place, start, permit)

    def note_offers(self, rows: Sequence[TaskRow], *, has_backlog: bool) -> bool:
        """Note the answer to a poll. Returns False if more urgent starts have to enter the backlog before an offer."""
        places = [split_lane(lane_of(row.name)) for row in rows]
        self._offered_priority = None if not has_backlog else places[-1][0] if places else self._offered_priority
        if places and self._timer is not None:
            self._turns[-1].update(places)
            self._offered_at, self._offered_due = time.monotonic(), time_of(rows[-1].name)
        if places and self._top_priority is not None and self._top_priority > (priority := places[-1][0]):
            self._offered_priority, self._top_priority = priority, None
            self.release()
            return False
        return True

    def release(self, task: str | None = None) -> None:
        """Let the starts of one task enter the backlog, or else all starts."""
        for place, lane in list(self.lanes.items()):
            for start in [start for start in lane if task in (None, start.task)]:
                self._answer(place, start, None)

    def _answer(self, place: tuple[int, str], start: _Start, permit: TaskPermit | None) -> None:
        self.lanes[place].remove(start)
        if not self.lanes[place]:
            del self.lanes[place]
            self._order.remove(*place)
        if not start.permit.done():
            start.permit.set_result(permit)

    def _check(self) -> None:
        """Release the starts that are not about to begin."""
        self._serve()
        turns = set().union(*self._turns)
        # If the places wait for a slow store, and not for slow tasks, a start would not be stored any sooner.
        is_store_slow = self._admission.starting > 0 and not turns
        is_due, now = len(self._turns) == TURN_CHECKS and not is_store_slow, time.monotonic()
        usual_seconds = min(max(HOLD_SECONDS, HOLD_COMMITS * self._admission.start_seconds), HOLD_SECONDS_MAX)
        is_draining = now < self._offered_at + usual_seconds
        for place, lane in list(self.lanes.items()):
            is_passed_over = is_due and place not in turns and (place[0], None) not in turns
            for start in list(lane):
                if is_due and not turns:
                    self._admission.note_slow(start.task)
                seconds = HOLD_SECONDS_MAX if is_draining and start.due >= self._offered_due else usual_seconds
                is_unwanted = _is_in_the_way(start) or not self._admission.is_allowed(start.task)
                if is_passed_over or now > start.held_at + seconds or is_unwanted:
                    self._answer(place, start, None)
        self._turns.append(set())
        if self.lanes or any(priority == self._top_priority and group is None for priority, group in turns):
            self._timer = self._loop.call_later(CHECK_SECONDS, self._check)
        else:
            self._timer, self._top_priority, self._turns = None, None, deque([set()], maxlen=TURN_CHECKS)


def _is_in_the_way(start: _Start) -> bool:
    """Return whether a start was interrupted, or holds up a move of its slot or a request such as a cancel."""
    return start.permit.done() or start.activation.owned.closing or bool(start.activation.waiting)
