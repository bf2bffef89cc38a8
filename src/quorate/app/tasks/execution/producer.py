"""Chooses the rows of one queue that a worker claims next: by priority, then by the turns of the groups.

The order within a group is left to the store, which takes the oldest rows of all tasks that a request names.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, final

from quorate.app.limits.client import PermitClient, Ticket
from quorate.app.tasks.execution.lanes import Lanes, ProducerParts
from quorate.app.tasks.execution.permits import LimitedTask
from quorate.app.tasks.execution.room import RoomPlan
from quorate.app.tasks.row import TaskLane
from quorate.app.tasks.stores.interface import Claimed, Want

__all__ = ["Order", "Producer"]

BATCH_ROWS_MAX: Final = 128
BATCH_SECONDS: Final = 0.1
"""After so long without a claim, a worker begins with one row, and then doubles. That spreads a burst over workers."""


class Order(NamedTuple):
    """One part of a request. If its task has a limit, ``tickets`` has a permit for each row."""

    producer: Producer
    want: Want
    tickets: Sequence[Ticket] = ()


@final
class Producer:
    """The tasks of one queue in one worker. ``limits`` has the client of each task that has a ``limit=``."""

    def __init__(self, surroundings: ProducerParts, tasks: Sequence[str], limits: Mapping[str, PermitClient]) -> None:
        self.lanes: Final = Lanes(surroundings)
        self.limited: Final = {task: LimitedTask(surroundings, task, limits[task]) for task in tasks if task in limits}
        self.claimed_at = 0.0
        self._tasks = frozenset(tasks) - self.limited.keys()
        self._allowed: frozenset[str] = frozenset()
        self._batch_rows = 1
        self._was_limited = False
        """Whether the last claim had a permit. Within a priority, tasks with and without a limit take turns."""

    def allow(self, tasks: frozenset[str]) -> None:
        """Claim only these tasks from now on."""
        if self._allowed != (allowed := tasks & self._tasks):
            self._allowed = allowed
            self.lanes.forget()
        for task, limited in self.limited.items():
            limited.allow(task in tasks)

    def note_row(self, lane: TaskLane) -> None:
        """Note a row that this worker has made waiting, which is faster than to hear of it from the store."""
        if lane.task in self._allowed:
            self.lanes.add(lane)
        elif lane.task in self.limited:
            self.limited[lane.task].has_new_rows = True

    def forget(self) -> None:
        """Let the next plan begin with a survey."""
        self.lanes.forget()
        for limited in self.limited.values():
            limited.lanes.forget()

    def find_stale(self, room: RoomPlan) -> list[tuple[Lanes, frozenset[str]]]:
        """Return what has to be surveyed before the next plan."""
        parts = [(one.lanes, one.tasks) for one in self.limited.values() if one.needs_lanes(room)]
        if ready := self._find_ready(room):
            parts.append((self.lanes, ready))
        return [(lanes, tasks) for lanes, tasks in parts if lanes.is_stale(tasks)]

    def _find_ready(self, room: RoomPlan) -> frozenset[str]:
        return frozenset(filter(room.fits, self._allowed))

    def listen(self, room: RoomPlan) -> None:
        """Wait for new rows of the tasks that have room, because nothing is left to claim."""
        self.lanes.listen(self._find_ready(room))
        for limited in self.limited.values():
            limited.lanes.listen(limited.tasks if limited.needs_lanes(room) else frozenset())

    def note_request(self) -> None:
        """See :meth:`Lanes.note_request`."""
        self.lanes.note_request()
        for limited in self.limited.values():
            limited.lanes.note_request()

    def plan(self, room: RoomPlan) -> list[Order]:
        """Return what to claim now, and reserve its places in ``room``."""
        priority, groups = self._find_most_urgent(room)
        orders = self._plan_limited(room, priority if groups else None)
        if self.limited:
            priority, groups = self._find_most_urgent(room)
        if groups:
            orders += [Order(self, want) for want in self._plan_groups(room, priority, groups)]
        return orders

    def _find_most_urgent(self, room: RoomPlan) -> tuple[int, dict[str, tuple[str, ...]]]:
        """Return the highest priority at which a task with room waits, and those tasks in each group."""
        known = self.lanes.known
        ready = self._find_ready(room) if known else frozenset()
        for priority in sorted(known, reverse=True) if ready else ():
            groups = {group: tuple(filter(ready.__contains__, tasks)) for group, tasks in known[priority].items()}
            if groups := {group: tasks for group, tasks in groups.items() if tasks}:
                return priority, groups
        return 0, {}

    def _plan_limited(self, room: RoomPlan, rival_priority: int | None) -> list[Order]:
        lowest = None if rival_priority is None else rival_priority + self._was_limited
        return [
            Order(self, want, tickets)
            for limited in self.limited.values()
            for want, tickets in limited.plan(room, lowest)
        ]

    def _plan_groups(self, room: RoomPlan, priority: int, groups: Mapping[str, tuple[str, ...]]) -> list[Want]:
        if time.monotonic() > self.claimed_at + BATCH_SECONDS:
            self._batch_rows = 1
        rivals = {task for tasks in groups.values() for task in tasks}
        total = min(self._batch_rows, room.count(rivals))
        room.reserve(rivals, total)
        if len(groups) == 1 and not self.lanes.is_window:
            ((group, tasks),) = groups.items()
            return [Want(priority, group, tasks, total)]
        turns = self.lanes.turns.order(priority, groups)[:total]
        self.lanes.turns.advance(rivals, priority, turns[-1])
        return [Want(priority, group, groups[group], total // len(turns)) for _, group in turns]

    def note_answer(self, want: Want, claimed: Claimed) -> None:
        """Learn from what the store has returned for a part of the request."""
        limited = self.limited.get(want.tasks[0])
        lanes = self.lanes if limited is None else limited.lanes
        if not claimed.has_more or lanes.is_window:
            lanes.remove(want.priority, want.group, want.tasks)
        if limited is not None:
            limited.note_answer(want, claimed)
        if claimed.rows:
            lanes.note_claim()
            self._batch_rows = min(self._batch_rows + len(claimed.rows), BATCH_ROWS_MAX)
            self.claimed_at, self._was_limited = time.monotonic(), limited is not None
