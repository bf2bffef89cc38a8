"""Timers for many items that usually do become due. ``Deadlines`` serves those that nearly always end earlier."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable, Hashable
from typing import Final, final

from quorate.app.model.clock import Alarm, Clock

__all__ = ["TimerHeap"]


PASS_ITEMS: Final = 200
"""How many items become due in one pass of the event loop."""
POLL_SECONDS: Final = 60.0
"""The longest wait before a clock that can jump is read again."""


@final
class TimerHeap[T: Hashable]:
    """A set of items with due times. One alarm calls ``on_due(item, due)`` for each, at most ``slack`` seconds late."""

    def __init__(self, clock: Clock, on_due: Callable[[T, float], object], *, slack: float = 0.0) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._on_due = on_due
        self._slack = slack
        self._rows: dict[T, tuple[float, int, T]] = {}
        self._heap: list[tuple[float, int, T]] = []
        """The rows, and at most about as many outdated ones."""
        self._order = itertools.count()
        self._alarm: Alarm | None = None
        self._alarm_at = math.inf
        """When the alarm rings. No earlier alarm is possible at minus infinity: one is about to ring, or none may."""

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until the alarm rings. A test's clock may be about to ring it."""
        return self._alarm is None or self._alarm_at > -math.inf

    def add(self, item: T, due: float) -> None:
        """Add an item. If it is there already, the earlier time wins."""
        if (row := self._rows.get(item)) is None or due < row[0]:
            row = self._rows[item] = (due, next(self._order), item)
            heapq.heappush(self._heap, row)
            if len(self._heap) > 2 * len(self._rows) + PASS_ITEMS:
                self._heap = sorted(self._rows.values())
            if due + self._slack < self._alarm_at:
                self._set_alarm(due + self._slack)

    def is_due_by(self, item: T, due: float) -> bool:
        """Return whether an item is there with this time or an earlier one."""
        return (row := self._rows.get(item)) is not None and row[0] <= due

    def discard(self, item: T) -> None:
        """Remove an item, if it is there."""
        self._rows.pop(item, None)

    def pop(self, until: float = math.inf) -> tuple[T, float] | None:
        """Remove the earliest item, and return it with its time. Returns None if no item is due by ``until``."""
        while self._heap and self._heap[0][0] <= until:
            due, _, item = row = heapq.heappop(self._heap)
            if self._rows.get(item) is row:
                del self._rows[item]
                return item, due
        return None

    def pop_latest(self, count: int) -> list[T]:
        """Remove and return the latest items."""
        rows = sorted(self._rows.values())
        self._heap = rows[:-count]
        return [self._rows.pop(item)[2] for _, _, item in rows[-count:]]

    def close(self) -> None:
        """Call ``on_due`` no more."""
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm, self._alarm_at = None, -math.inf

    def _set_alarm(self, at: float) -> None:
        self.close()
        if (seconds := at - self._clock.now()) <= 0:
            self._alarm = self._loop.call_soon(self._ring)
        else:
            seconds = min(seconds, POLL_SECONDS) if self._clock.can_jump else seconds
            self._alarm, self._alarm_at = self._clock.call_later(seconds, self._ring), at

    def _ring(self) -> None:
        now, self._alarm_at = self._clock.now(), -math.inf
        try:
            for _ in range(PASS_ITEMS):
                if self._alarm is None or (first := self.pop(now)) is None:
                    break
                self._on_due(*first)
        finally:
            while self._heap and self._rows.get(self._heap[0][2]) is not self._heap[0]:
                heapq.heappop(self._heap)
            if self._alarm is not None:  # it was not closed meanwhile
                self._alarm, self._alarm_at = None, math.inf
                if self._heap:
                    self._set_alarm(self._heap[0][0] + self._slack)
