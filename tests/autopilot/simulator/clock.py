"""Simulated time, in seconds.

Heartbeats and polls would take nearly all of the processor's time. So while nothing happens, Raft's clock stands
still, and pilots sleep for longer than they have asked. `Clock.stir` ends both.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Any

Script = Iterator[float]
"""A generator that yields the seconds for which it sleeps."""

RAFT_RESTS_AFTER = 1.3
"""Longer than an election, and than the time in which a node notices that its leader is silent."""
PILOTS_REST_AFTER = 4.0
REST_MAX = 15.0


class Clock:
    def __init__(self, *, skips: bool) -> None:
        self.now = 0.0
        self.raft_lag = 0.0
        """For how long Raft's clock has stood still, without the current rest."""
        self.on_wake: Callable[[float], None] = lambda rest: None
        self._skips = skips
        self._stirred_at = 0.0
        self._order = itertools.count()
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._raft_events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []

    def after(self, seconds: float, action: Callable[..., None], *arguments: Any) -> None:
        heappush(self._events, (self.now + seconds, next(self._order), action, arguments))

    def after_raft(self, seconds: float, action: Callable[..., None], *arguments: Any) -> None:
        """Like `after`, on Raft's clock, which must be running."""
        heappush(self._raft_events, (self.now - self.raft_lag + seconds, next(self._order), action, arguments))

    def spawn(self, script: Script) -> None:
        if (seconds := next(script, None)) is not None:
            self.after(seconds, self.spawn, script)

    def stir(self) -> None:
        """Note a fault, or a change of a log, a record, a connection or a view."""
        rest = self.raft_rest()
        self._stirred_at = self.now
        if rest:
            self.raft_lag += rest
            self.on_wake(rest)

    def raft_rest(self) -> float:
        """Return for how long Raft's clock has been standing still."""
        return max(self.now - self._stirred_at - RAFT_RESTS_AFTER, 0.0) if self._skips else 0.0

    def pilot_rest(self) -> float:
        """Return the shortest sleep of a pilot."""
        quiet = self.now - self._stirred_at
        return min(quiet / 2, REST_MAX) if self._skips and quiet > PILOTS_REST_AFTER else 0.0

    def run(self, script: Script) -> None:
        """Let time pass until the script ends."""
        for seconds in script:
            self._run_until(self.now + seconds)

    def _run_until(self, end: float) -> None:
        events, raft_events = self._events, self._raft_events
        while True:
            due, queue = (events[0][0], events) if events and events[0][0] < end else (end, None)
            if raft_events:
                raft_due = raft_events[0][0] + self.raft_lag
                if raft_due < due and (raft_due < self._stirred_at + RAFT_RESTS_AFTER or not self._skips):
                    due, queue = raft_due, raft_events
            if due > self.now:
                self.now = due
            if queue is None:
                return
            _, _, action, arguments = heappop(queue)
            action(*arguments)
