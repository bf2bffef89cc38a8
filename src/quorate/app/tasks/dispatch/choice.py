"""A dispatcher's choice of the next task. Pure: the caller performs ``wanted_reads()`` before each choice.

The order is that of limits: by priority, then groups in turn, then by the time at which a task became due. A group that
is passed over, because none of its tasks fits, keeps its turn.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Mapping
from typing import Final, final

from quorate.app.core.records.slots import TaskOffer
from quorate.app.limits.order import FairOrder
from quorate.app.tasks.dispatch.messages import OFFERS, Room, TaskRow
from quorate.app.tasks.dispatch.windows import LaneWindow, RangeRead, TaskWindow
from quorate.app.workflows.journal.backlog import lane_of, level_of, order_of, split_lane

__all__ = ["QueueBacklog"]

QUEUE_LANES: Final = 1024
"""How many open lanes the tasks with a backlog share."""
TASK_LANES_MIN: Final = 8
TASK_LANES_MAX: Final = 128
"""A task's share of the open lanes is between ``TASK_LANES_MIN`` and this number."""
LANE_OFFERS_MAX: Final = 8
"""How many tasks of one lane may wait at a limit. Older ones that arrive late may double that number."""
LIMIT_OFFERS_MAX: Final = 16
"""How many tasks of all lanes together may wait at a limit."""
FULL_GROUPS_MAX: Final = 1000
"""How many groups that have reached a limit's ``per_group`` can be passed over."""
GROUP_LANES: Final = 3
"""With ``per_group``, a group gets the offers of this many lanes, however many priorities it uses."""


def _group_of(lane: bytes) -> bytes:
    return lane.removeprefix(level_of(lane))


@final
class _LimitOffers:
    """Counts the open offers of the tasks with one limit. Each waits in its worker for a permit of that limit.

    An older task that arrives late *passes* the offers of its lane. Those then wait for as long as it has followers, so
    they no longer count toward the room that the lanes share.
    """

    def __init__(self) -> None:
        self.by_lane: Final[dict[bytes, set[TaskRow]]] = {}
        self._passed: set[TaskRow] = set()
        self._by_level = Counter[bytes]()
        self._by_group = Counter[bytes]()

    def add(self, row: TaskRow) -> None:
        offers = self.by_lane.setdefault(lane := lane_of(row.name), set())
        passed = [other for other in offers if other.name > row.name and other not in self._passed]
        offers.add(row)
        self._passed.update(passed)
        self._count(lane, 1 - len(passed))

    def remove(self, row: TaskRow) -> None:
        self.by_lane[lane := lane_of(row.name)].remove(row)
        if not self.by_lane[lane]:
            del self.by_lane[lane]
        if row in self._passed:
            self._passed.remove(row)
        else:
            self._count(lane, -1)

    def _count(self, lane: bytes, change: int) -> None:
        for counter, prefix in ((self._by_level, level_of(lane)), (self._by_group, _group_of(lane))):
            counter[prefix] += change
            if not counter[prefix]:
                del counter[prefix]

    def is_full(self, window: LaneWindow, task: TaskOffer) -> bool:
        lane, offers = window.prefix, self.by_lane.get(window.prefix, ())
        lane_max, total_max = min(task.per_group or LANE_OFFERS_MAX, LANE_OFFERS_MAX), LIMIT_OFFERS_MAX
        if task.per_group:  # the offers of full groups must leave room for other groups
            full_groups = FULL_GROUPS_MAX if task.concurrency is None else task.concurrency // task.per_group
            total_max += GROUP_LANES * lane_max * min(full_groups, FULL_GROUPS_MAX)
        if len(offers) >= 2 * lane_max or self._by_level.total() + len(self._passed) >= 4 * total_max:
            return True
        older = sum(row.name < window.rows[0].name for row in offers) if window.rows else len(offers)
        if offers and not older:  # the next permit of its group belongs to this task
            return False
        if older >= lane_max or (task.per_group and self._by_group[_group_of(lane)] >= GROUP_LANES * lane_max):
            return True
        return sum(count for level, count in self._by_level.items() if level <= level_of(lane)) >= total_max


@final
class QueueBacklog:
    """The waiting tasks of one queue. A row is in a window, or offered to a worker, or only in the store."""

    def __init__(self) -> None:
        self.tasks: Mapping[str, TaskOffer] = {}
        self._offered: dict[TaskRow, str] = {}
        """The open offers, each with the name of its task's limit."""
        self._limits: dict[str, _LimitOffers] = {}
        self._windows: dict[str, TaskWindow] = {}
        """Only the tasks that may have waiting runs have a window."""
        self._order = FairOrder[dict[str, LaneWindow]]()
        """For each priority and group, the open lane of each task."""
        self._changed_lanes: dict[LaneWindow, None] = {}
        """The lanes that may have no rows in memory."""
        self._reread_groups: dict[tuple[int, str], None] | None = None
        """From a :meth:`reset` until the next choice, the priorities and groups that have joined the order."""
        self._vacant_groups: dict[tuple[int, str], None] = {}
        """The priorities and groups whose lanes a :meth:`reset` has closed. Each keeps its turn until that choice."""

    # Rows

    def reset(self, task: str, *, is_empty: bool) -> None:
        """Forget the rows of a task. Unless it ``is_empty``, they are read again."""
        self._reread_groups = self._reread_groups or {}
        resume_at = None
        if task in self._windows:
            resume_at = self._windows[task].next_turn
            for lane in list(self._windows[task].lanes.values()):
                self._close(lane, keeps_turn=True)
            del self._windows[task]
        if not is_empty:
            self._windows[task] = TaskWindow(
                task, self._add_to_order, self._offered, is_empty=False, resume_at=resume_at
            )

    def has_rows(self, task: str) -> bool:
        """Return whether a task may have waiting runs that are not offered."""
        return task in self._windows

    def add(self, row: TaskRow, *, is_next: bool = False) -> None:
        """Add a row that was written. With ``is_next``, its group gets the next turn."""
        if row in self._offered or row.task not in self.tasks:
            return
        if (window := self._windows.get(row.task)) is None:
            window = self._windows[row.task] = TaskWindow(row.task, self._add_to_order, self._offered, is_empty=True)
        count, lane = len(window.lanes), window.add(row)
        if lane is not None and is_next:
            self._order.move(*split_lane(lane.prefix), to_front=True)
        if len(window.lanes) > max(count, self._lanes_max(row.task)):
            self._close(window.lanes[max(window.lanes)])

    def remove(self, row: TaskRow) -> None:
        """Remove a row that is gone, even if it is offered."""
        if limit := self._offered.pop(row, ""):
            self._limits[limit].remove(row)
        if (window := self._windows.get(row.task)) and (lane := window.lanes.get(lane_of(row.name))):
            lane.discard(row)
            self._changed_lanes[lane] = None

    def mark_offered(self, row: TaskRow) -> None:
        """Keep a row from being chosen until :meth:`put_back`."""
        self.remove(row)
        limit = self._offered[row] = self.tasks[row.task].limit if row.task in self.tasks else ""
        if limit:
            self._limits.setdefault(limit, _LimitOffers()).add(row)

    def put_back(self, row: TaskRow) -> None:
        """Withdraw an offer that was not taken, and give its group the turn back."""
        if row in self._offered:
            self.remove(row)
            self.add(row, is_next=True)

    # Lanes

    def _add_to_order(self, lane: LaneWindow) -> None:
        priority, group = split_lane(lane.prefix)
        if (lanes := self._order.get(priority, group)) is None:
            self._order.add(priority, group, lanes := {})
            if self._reread_groups is not None:
                self._reread_groups[priority, group] = None
        lanes[lane.task], self._changed_lanes[lane] = lane, None

    def _close(self, lane: LaneWindow, *, keeps_turn: bool = False) -> None:
        window, (priority, group) = self._windows[lane.task], split_lane(lane.prefix)
        lanes = self._order.get(priority, group) or {}
        del window.lanes[lane.prefix], lanes[lane.task]
        self._changed_lanes.pop(lane, None)
        if keeps_turn:
            self._vacant_groups[priority, group] = None
        elif not lanes:
            self._remove_from_order(priority, group)
        if lane.rows or lane.unread is not None:
            window.note_hidden(lane.prefix)

    def _remove_from_order(self, priority: int, group: str) -> None:
        self._order.remove(priority, group)
        if self._reread_groups:
            self._reread_groups.pop((priority, group), None)

    def _lanes_max(self, task: str) -> int:
        offers = self._limits.get(self.tasks[task].limit)  # lanes that wait at a limit must not hide others
        share = min(max(QUEUE_LANES // len(self._windows), TASK_LANES_MIN), TASK_LANES_MAX)
        return share + (0 if offers is None else len(offers.by_lane))

    def wanted_reads(self) -> list[RangeRead]:
        """Return what has to be read before the next choice. Call this again until it returns nothing."""
        reads = []
        for lane in list(self._changed_lanes):
            if lane.rows:
                del self._changed_lanes[lane]
            elif lane.unread is None:
                self._close(lane)
            else:
                reads.append(lane.read_more(self._offered))
        for task, window in list(self._windows.items()):
            if window.has_hidden_lanes:
                if len(window.lanes) < self._lanes_max(task):
                    reads.append(window.read_lanes())
            elif not window.lanes:
                del self._windows[task]
        return reads

    # Choosing

    def _is_limited(self, lane: LaneWindow) -> bool:
        task = self.tasks[lane.task]
        return task.limit in self._limits and self._limits[task.limit].is_full(lane, task)

    def waiting_tasks(self) -> list[str]:
        """Return the tasks that a worker with room would get."""
        return [task for task, window in self._windows.items() if not all(map(self._is_limited, window.lanes.values()))]

    def _finish_reread(self) -> None:
        """Remove the groups that are gone, and sort the new ones by age. In the order of the index, names would win."""

        def oldest_row(place: tuple[int, str]) -> bytes:
            return min(order_of(lane.rows[0].name) for lane in (self._order.get(*place) or {}).values())

        for priority, group in self._vacant_groups:
            if self._order.get(priority, group) == {}:
                self._remove_from_order(priority, group)
        for priority, group in sorted(self._reread_groups or (), key=oldest_row):
            self._order.move(priority, group)
        self._reread_groups, self._vacant_groups = None, {}

    def choose(self, room: Room) -> TaskRow | None:
        """Offer the next task that fits into a worker's room, and count it there. Returns None if there is none."""
        if self._reread_groups is not None:
            self._finish_reread()
        if room.free[OFFERS] <= 0 or not any(map(room.fits, self._windows)):
            return None
        for lanes in itertools.chain.from_iterable(self._order.levels()):
            for lane in sorted(lanes.values(), key=lambda lane: order_of(lane.rows[0].name)):
                if room.fits(lane.task) and not self._is_limited(lane):
                    room.occupy(lane.task)
                    return self._serve(lane)
        return None

    def _serve(self, lane: LaneWindow) -> TaskRow:
        self.mark_offered(row := lane.rows[0])
        self._order.move(*split_lane(lane.prefix))
        if self._windows[lane.task].is_crowded(lane.prefix):
            self._close(lane)
        return row
