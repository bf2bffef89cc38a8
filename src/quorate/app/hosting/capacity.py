"""What the keys of a worker share: the time of its event loop, its threads, and its store.

An invocation starts only if there is room for it. Otherwise its key waits in the *line* of the method, where the call
can still be refused. Lines get equal parts of the loop's time, and the keys of a line take turns.

User code gets a slice of each pass of the loop. Between two slices the worker reads its sockets, answers, and renews
its session, however much work waits.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict, deque
from typing import Final, Protocol, final

from quorate.app.hosting.admission import Durations, Flood
from quorate.app.state.window import Window

__all__ = ["RESUMED_SECONDS_MIN", "THREADS", "TICK_SECONDS", "Capacity", "Line"]

THREADS: Final = 32
"""The most plain ``def`` methods of one component that run at a time."""
SLICE_SECONDS: Final = 0.01
"""For how long invocations start on arrival in one pass of the loop."""
SERVE_SECONDS: Final = 0.005
"""The part of a pass that the lines share."""
TICK_SECONDS: Final = 0.002
"""Noticing the end of a pass costs a system call, so the worker looks for it only after this much work."""
AHEAD_SECONDS: Final = 0.05
"""How much of the loop's future time the started invocations of one method may claim."""
RESUMED_SECONDS_MIN: Final = 0.0005
"""A method that needs less after its first wait claims none."""
PACE_STARTS: Final = 32
PACE_PERIODS: Final = 3
"""The pace of a line is the best of this many periods, so that one slow call does not predict a long wait."""


class Key(Protocol):
    """What a line needs of :class:`KeyQueue`."""

    def take_turn(self, line: Line) -> None: ...


@final
class Threads:
    """The threads of one component."""

    __slots__ = ("busy",)

    def __init__(self) -> None:
        self.busy = 0


@final
class Line:
    """The keys that wait for the worker with an invocation of one method, and what is known about that method."""

    __slots__ = (
        "_free_at", "_paces", "_period_began", "_starts", "calls", "capacity", "durations", "flood", "is_limited",
        "keys", "pace", "store", "threads",
    )  # fmt: skip

    def __init__(self, capacity: Capacity, threads: Threads | None) -> None:
        self.capacity = capacity
        self.threads = threads
        self.store: Window | None = None
        """Set once an invocation of the method has written."""
        self.is_limited = threads is not None
        """Whether a start needs more than time in the current pass."""
        self.durations = Durations()
        self.flood = Flood()
        self.keys: OrderedDict[Key, int] = OrderedDict()
        """With the number of invocations that wait for each."""
        self.calls = 0
        self.pace = 0.0
        """The seconds between two turns while keys are waiting; 0 until that is known."""
        self._paces: deque[float] = deque(maxlen=PACE_PERIODS)
        self._starts = 0
        self._period_began = self._free_at = 0.0

    def has_room(self) -> bool:
        """Return whether the threads, the store and the loop's future time allow another start."""
        if self.threads is not None and self.threads.busy >= THREADS:
            return False
        if self.store is not None and self.store.requests >= self.store.size:
            self.store.on_room = self.capacity.wake
            return False
        if self._free_at and (early := self._free_at - AHEAD_SECONDS - time.monotonic()) > 0:
            self.capacity.wake_after(early)
            return False
        return True

    @property
    def bottleneck(self) -> str:
        """Why invocations wait, and what helps."""
        if self.threads is not None and self.threads.busy >= THREADS:
            return f"all {THREADS} threads of its component are busy; start more workers, or use `async def`"
        if self.store is not None and 2 * self.store.requests >= self.store.size:
            return f"the store has not answered {self.store.requests} requests of its worker yet; try again later"
        return "its worker does not keep up; try again later, or start more workers"

    def claim_loop(self, now: float, seconds: float) -> None:
        """Reserve the time that an invocation will need in the loop after its first wait."""
        self._free_at, self.is_limited = max(self._free_at, now) + seconds, True

    def return_loop(self, seconds: float) -> None:
        """Give back reserved time that an invocation has not needed."""
        self._free_at -= seconds
        if self.keys:
            self.capacity.wake()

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
        """Note that an invocation starts which has waited here."""
        if self._starts % PACE_STARTS == 0:
            if self._starts:
                self._paces.append((now - self._period_began) / PACE_STARTS)
                self.pace = min(self._paces) if len(self._paces) == PACE_PERIODS else 0.0
            self._period_began = now
        self._starts += 1

    def forget_pace(self) -> None:
        """The line is empty, so the time until the next turn says nothing."""
        self._paces.clear()
        self._starts, self.pace = 0, 0.0


@final
class Capacity:
    """The lines of one worker."""

    def __init__(self) -> None:
        self.spent = 0.0
        """The seconds for which invocations have started since the last tick."""
        self.is_full = False
        """Whether the slice of this pass is used up."""
        self._loop = asyncio.get_running_loop()
        self._lines: dict[tuple[str, str, str], Line] = {}
        self._threads: dict[str, Threads] = {}
        self._waiting: OrderedDict[Line, None] = OrderedDict()
        self._is_tick_due = False
        self._wake_at = math.inf

    def line(self, component: str, method: str, kind: str, *, uses_thread: bool = False) -> Line:
        """Return the line of a method. Messages have another one than calls, so they keep a share under a flood."""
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
        """Look at ``spent``, which has passed ``TICK_SECONDS``."""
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
