"""Paces bursts of requests to runs and schedules, as from ``asyncio.gather`` of 10,000 starts.

A worker refuses calls that it cannot finish in time. That suits a call whose answer someone waits for, but a program
that starts many runs wants them all stored. So the caller sends only some at a time, and the others wait for their
turn. This applies only to requests with the default timeout.

Each component has two *lanes* for each worker: one for starts, and one for other requests. The lanes in use share
``IN_FLIGHT`` equally. A lane never waits for another one, so a slow or absent receiver holds up only its own requests,
and a cancel does not wait behind the starts of other runs. Each waiting request belongs to a coroutine of the program,
which bounds their number.

Waiting needs no timer. The timeout of a request counts from the last answer in its lane. If answers stop, the requests
in flight time out, and those behind them get their turn with no time left.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from typing import Final, final

from quorate.app.core.durations import CALL_TIMEOUT

__all__ = ["START_OF_EXECUTE", "Lane", "Pacer"]

IN_FLIGHT: Final = 256
"""How many requests all lanes together keep in flight. Each lane may send at least one."""
EXECUTES_MAX: Final = 1024
"""How many ``execute`` requests may be open. Further ones are sent as starts, and then ask for the result.

A worker holds back the answer to ``execute`` while the run works. In a lane, such requests would limit how many runs
work at a time, so they pass outside of the lanes.
"""
START_OF_EXECUTE: Final = {"execute": "start", "execute_with": "start_with"}


@final
class Lane:
    """The open starts, or the other open requests, for one component at one worker."""

    __slots__ = ("answered_at", "in_flight", "target", "waiting")

    def __init__(self, target: tuple[str, str, bool]) -> None:
        self.target: Final = target
        self.in_flight = 0
        self.answered_at = -math.inf
        self.waiting: Final[OrderedDict[asyncio.Future[float], float]] = OrderedDict()
        """The turn of each waiting request, with the time of its arrival."""


@final
class Pacer:
    """The lanes of one caller. A *burst* lasts from when more than ``IN_FLIGHT`` requests are open until none is."""

    def __init__(self) -> None:
        self.burst_deadline = 0.0
        """One timeout after the burst's last answer, or 0 outside of a burst. Until then, requests are sent again."""
        self._loop = asyncio.get_running_loop()
        self._lanes: dict[tuple[str, str, bool], Lane] = {}
        self._last_turns: dict[tuple[str, bytes], tuple[Lane, asyncio.Future[float]]] = {}
        """By component and key, the newest open request that had to wait. The key's next request must not pass it."""
        self._open_count = 0
        self._execute_count = 0

    def enter(
        self, component: str, key: bytes, worker: str, is_start: bool
    ) -> tuple[Lane, asyncio.Future[float] | None]:
        """Add a request to its lane. If it has to wait, also return its turn, whose result will be its deadline."""
        self._count_request()
        last = self._last_turns.get((component, key))
        lane = self._lanes.get(target := (component, worker, is_start) if last is None else last[0].target)
        if lane is None:
            lane = self._lanes[target] = Lane(target)
        elif lane.waiting or not self._has_room(lane):
            turn = self._loop.create_future()
            lane.waiting[turn] = time.monotonic()
            self._last_turns[component, key] = lane, turn
            return lane, turn
        lane.in_flight += 1
        return lane, None

    def enter_execute(self) -> bool:
        """Add an ``execute`` request, which has no lane. Return False instead if too many are open."""
        if self._execute_count >= EXECUTES_MAX:
            return False
        self._execute_count += 1
        self._count_request()
        return True

    def leave(self, lane: Lane | None, key: bytes, turn: asyncio.Future[float] | None, is_answered: bool) -> None:
        """Remove a request that has ended in any way, and let the next ones go."""
        self._open_count -= 1
        if not self._open_count:
            self.burst_deadline = 0.0
        elif is_answered:
            self._prolong_burst()
        if lane is None:
            self._execute_count -= 1
            return
        if turn is not None and self._last_turns.get((lane.target[0], key)) == (lane, turn):
            del self._last_turns[lane.target[0], key]
        if turn is not None and turn in lane.waiting:
            del lane.waiting[turn]
            return
        lane.in_flight -= 1
        if is_answered and lane.waiting:
            lane.answered_at = time.monotonic()
        while lane.waiting and self._has_room(lane):
            turn, arrived_at = lane.waiting.popitem(last=False)
            lane.in_flight += 1  # also for a request that has just been canceled, because it has yet to leave
            if not turn.cancelled():
                turn.set_result(max(arrived_at, lane.answered_at) + CALL_TIMEOUT)
        if not lane.in_flight:
            del self._lanes[lane.target]

    def _has_room(self, lane: Lane) -> bool:
        return lane.in_flight * len(self._lanes) < IN_FLIGHT

    def _count_request(self) -> None:
        self._open_count += 1
        if self._open_count > IN_FLIGHT and not self.burst_deadline:
            self.burst_deadline = time.monotonic() + CALL_TIMEOUT
            # No answer is read until all coroutines of a gather() have begun. Do not count that time.
            self._loop.call_soon(self._prolong_burst)

    def _prolong_burst(self) -> None:
        if self.burst_deadline:
            self.burst_deadline = time.monotonic() + CALL_TIMEOUT
