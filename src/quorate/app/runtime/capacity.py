"""The resources that the keys of a worker share: event loop time, its threads, and its store.

An invocation starts only if there is room for it. Otherwise its key waits in the *line* of the method, where the call
can still be refused. Lines get equal parts of the loop's time, and the keys of a line take turns.

User code gets a slice of each pass of the loop. Between two slices the worker reads its sockets, answers, and renews
its session, no matter how much work is waiting.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict, deque
from typing import Final, Protocol, final

from quorate.app.core._core import THREADS, BaseCapacity, BaseLine, Threads
from quorate.app.runtime.admission import Flood

__all__ = ["Capacity", "Line"]

SLICE_SECONDS: Final = 0.01
"""The time per pass of the loop during which invocations start as soon as they arrive."""
SERVE_SECONDS: Final = 0.005
"""The part of a pass that the lines share."""
TICK_SECONDS: Final = 0.002
"""Noticing the end of a pass costs a system call, so the worker checks for it only after this much work."""
PACE_STARTS: Final = 32
PACE_PERIODS: Final = 3
"""The pace of a line is the best of this many periods, so that one slow call does not predict a long wait."""


class Key(Protocol):
    """The method of :class:`Mailbox` that a line uses."""

    def take_turn(self, line: BaseLine) -> None: ...


@final
class Line(BaseLine):
    """The keys that wait for the worker with an invocation of one method, and the statistics of that method."""

    __slots__ = ("_paces", "_period_began", "_starts", "calls", "flood")

    capacity: Capacity
    keys: OrderedDict[Key, int]

    def __init__(self, capacity: Capacity, threads: Threads | None) -> None:
        super().__init__(capacity, threads)
        self.flood = Flood()
        self.calls = 0
        self._paces: deque[float] = deque(maxlen=PACE_PERIODS)
        self._starts = 0
        self._period_began = 0.0

    @property
    def bottleneck(self) -> str:
        """Why invocations wait, and what helps."""
        if self.threads is not None and self.threads.busy >= THREADS:
            return f"all {THREADS} threads of its component are busy; start more workers, or use `async def`"
        if self.store is not None and 2 * self.store.requests >= self.store.size:
            return f"the store has not answered {self.store.requests} requests of its worker yet; try again later"
        return "its worker does not keep up; try again later, or start more workers"

    def expected_wait(self, ahead: int) -> float:
        """Return the seconds until the turn of an invocation that has ``ahead`` others of its key before it."""
        return self.pace * min(self.calls, len(self.keys) * (ahead + 1))

    def join(self, key: Key, calls: int) -> None:
        """Add a key at the end, or update its number of waiting invocations."""
        if not self.keys:
            self.capacity.add(self)
        self.calls += calls - self.keys.get(key, 0)
        self.keys[key] = calls

    def leave(self, key: Key) -> None:
        """Remove a key."""
        self.calls -= self.keys.pop(key)

    def count_turn(self, now: float) -> None:
        """Record the start of an invocation that has waited in this line."""
        if self._starts % PACE_STARTS == 0:
            if self._starts:
                self._paces.append((now - self._period_began) / PACE_STARTS)
                self.pace = min(self._paces) if len(self._paces) == PACE_PERIODS else 0.0
            self._period_began = now
        self._starts += 1

    def forget_pace(self) -> None:
        """Reset the pace of an empty line, because idle time would distort it."""
        self._paces.clear()
        self._starts, self.pace = 0, 0.0


@final
class Capacity(BaseCapacity):
    """The lines of one worker."""

    def __init__(self) -> None:
        self.tick_seconds = TICK_SECONDS
        self._loop = asyncio.get_running_loop()
        self._lines: dict[tuple[str, str, str], Line] = {}
        self._threads: dict[str, Threads] = {}
        self._waiting: OrderedDict[Line, None] = OrderedDict()
        self._is_tick_due = False
        self._wake_at = math.inf

    def line(self, component: str, method: str, kind: str, *, uses_thread: bool = False) -> Line:
        """Return the line of a method. Messages and calls have separate lines, so they keep a share under a flood."""
        line = self._lines.get((component, method, kind))
        if line is None:
            threads = self._threads.setdefault(component, Threads()) if uses_thread else None
            line = self._lines[component, method, kind] = Line(self, threads)
        return line

    def add(self, line: Line) -> None:
        """Serve a line until it is empty."""
        self._waiting[line] = None
        self.wake()

    def check_slice(self) -> None:
        """Check whether the slice is used up. Called when ``spent`` exceeds ``TICK_SECONDS``."""
        self.is_full = self.spent > SLICE_SECONDS
        self.wake()

    def wake(self) -> None:
        """Serve the lines in the next pass."""
        if not self._is_tick_due:
            self._is_tick_due = True
            self._loop.call_soon(self._tick)

    def wake_after(self, seconds: float) -> None:
        """Serve the lines after some time."""
        if (at := self._loop.time() + seconds) < self._wake_at:
            self._wake_at = at
            self._loop.call_at(at, self._wake_up)

    def _wake_up(self) -> None:
        self._wake_at = math.inf
        self.wake()

    def _tick(self) -> None:
        lines = list(self._waiting)
        is_unfinished = False
        try:
            for line in lines:
                until = time.monotonic() + SERVE_SECONDS / len(lines)
                while line.keys and line.has_room():
                    self._waiting.move_to_end(line)  # the others come first when a thread or the store has room
                    next(iter(line.keys)).take_turn(line)
                    if time.monotonic() >= until:
                        is_unfinished = True
                        break
        finally:
            self.spent, self.is_full, self._is_tick_due = 0.0, False, False
        for line in list(self._waiting):
            if not line.keys:
                del self._waiting[line]
                line.forget_pace()
            elif is_unfinished or line.has_room():
                self.wake()
