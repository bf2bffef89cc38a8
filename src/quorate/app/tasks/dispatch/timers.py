"""The delays, pauses and deadlines of a queue's backlog. Only the earliest of each task are in memory.

When a row is due, the dispatcher tells the run's owner, which checks the time against its own clock. The rows of a lane
have different owners, whose clocks may differ, so the dispatcher goes by the clock that is furthest ahead. A row that
is due by that clock, but not yet by its owner's, is *early*. An early row leaves its window and gets a timer of its
own, so that it does not hold up later rows.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, final

from quorate.app.model.retry import backoff
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.app.tasks.dispatch.messages import TaskRow
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.tasks.dispatch.windows import LaneWindow, RangeRead
from quorate.app.workflows.journal.backlog import TIMED_FOLDERS, lane_of, time_of
from quorate.errors import QuorateError

__all__ = ["BacklogTimers"]

RETRY_SECONDS: Final = 0.02
RETRY_SECONDS_MAX: Final = 1.0
"""The pauses before an owner is told again, if it was not reached or its clock is behind."""
EARLY_ROWS_MAX: Final = 20_000
"""How many early rows may get a timer of their own. Further ones stay in their ``LaneWindow`` until they are due."""


@final
class BacklogTimers:
    """The timers of one dispatcher.

    ``on_low`` asks the dispatcher to perform :meth:`wanted_reads`.
    """

    def __init__(self, environment: Environment, messenger: Messenger, on_low: Callable[[], None]) -> None:
        self._tasks, self._clock = environment.tasks, environment.runtime.clock
        self._offsets = environment.clock_offsets
        self._messenger = messenger
        self._on_low = on_low
        self._lanes: dict[tuple[str, bytes], LaneWindow] = {}
        self._changed_lanes: dict[LaneWindow, None] = {}
        self._alarms: TimerHeap[LaneWindow] = TimerHeap(self._clock, lambda lane, _: self._fire(lane))
        self._due: dict[TaskRow, asyncio.Task[None]] = {}
        """The rows whose owners are being told. They stay in their windows, which bounds their number."""
        self._pausing_count = 0
        self._early: dict[str, dict[TaskRow, None]] = {}
        """The early rows by task."""
        self._early_alarms: TimerHeap[TaskRow] = TimerHeap(self._clock, lambda row, _: self._requeue_early(row))
        self._rows_to_requeue: dict[TaskRow, None] = {}
        """The early rows that return to their windows as soon as no read is under way."""
        self._offsets.listeners.append(self._on_offsets_changed)

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until some time has passed."""
        return self._alarms.is_idle and len(self._due) <= self._pausing_count

    def close(self) -> None:
        """Stop all timers."""
        self._offsets.listeners.remove(self._on_offsets_changed)
        self._early_alarms.close()
        self._alarms.close()
        for task in self._due.values():
            task.cancel()

    def reset(self, task: str, *, is_empty: bool) -> None:
        """Forget the rows of a task. Unless it ``is_empty``, they are read again."""
        for row in list(self._early.get(task, ())):
            self._forget_early(row)
        for folder in TIMED_FOLDERS:
            if (lane := self._lanes.get((task, folder))) is not None:
                self._drop(lane)
            if not is_empty:
                lane = self._lanes[task, folder] = LaneWindow(task, folder, folder)
                self._changed_lanes[lane] = None

    def _drop(self, lane: LaneWindow) -> None:
        del self._lanes[lane.task, lane.prefix]
        self._changed_lanes.pop(lane, None)
        self._alarms.discard(lane)

    def add(self, row: TaskRow) -> None:
        """Add a row that was written."""
        folder = lane_of(row.name)
        lane = self._lanes.setdefault((row.task, folder), LaneWindow(row.task, folder))
        lane.add(row)
        self._changed_lanes[lane] = None

    def remove(self, row: TaskRow) -> None:
        """Remove a row that is gone."""
        self._forget_early(row)
        if (lane := self._lanes.get((row.task, lane_of(row.name)))) is not None:
            lane.discard(row)
            self._changed_lanes[lane] = None

    def wanted_reads(self) -> list[RangeRead]:
        """Set the alarms after a change, and return what has to be read. Call this again until it returns nothing."""
        for row in list(self._rows_to_requeue):
            self._forget_early(row)
            self.add(row)
        reads = []
        for lane in list(self._changed_lanes):
            if lane.is_low:
                reads.append(lane.read_more())
            elif lane.rows:
                del self._changed_lanes[lane]
                self._fire(lane)
            else:
                self._drop(lane)
        return reads

    def _fire(self, lane: LaneWindow) -> None:
        now = self._clock.now()
        for row in list(lane.rows):
            if (earliest := time_of(row.name) - self._offsets.highest) > now:
                self._alarms.add(lane, earliest)
                return
            if (due := time_of(row.name) - self._messenger.clock_offset(row)) <= now:
                if row not in self._due:
                    self._due[row] = self._tasks.start(self._deliver(row))
            elif len(self._early_alarms) < EARLY_ROWS_MAX:
                self.remove(row)
                self._early.setdefault(row.task, {})[row] = None
                self._early_alarms.add(row, due)
                self._on_low()
            else:
                self._alarms.add(lane, due)

    def _requeue_early(self, row: TaskRow) -> None:
        self._rows_to_requeue[row] = None
        self._on_low()

    def _forget_early(self, row: TaskRow) -> None:
        if row in self._early.get(row.task, ()):
            del self._early[row.task][row]
            self._early_alarms.discard(row)
            self._rows_to_requeue.pop(row, None)

    def _on_offsets_changed(self) -> None:
        for rows in self._early.values():
            self._rows_to_requeue |= rows
        self._changed_lanes |= dict.fromkeys(self._lanes.values())
        self._on_low()

    async def _deliver(self, row: TaskRow) -> None:
        failures = 0
        while (lane := self._lanes.get((row.task, lane_of(row.name)))) is not None and row in lane.rows:
            with contextlib.suppress(QuorateError):
                if await self._messenger.check_times(row):
                    self.remove(row)
                    self._on_low()
                    break
            self._pausing_count += 1
            await asyncio.sleep(backoff(failures := failures + 1, RETRY_SECONDS, RETRY_SECONDS_MAX))
            self._pausing_count -= 1
        del self._due[row]
