"""Paces bursts of requests to runs and schedules, as from ``asyncio.gather`` of 10,000 starts.

A worker refuses calls that it cannot finish in time. That suits a call whose answer someone waits for, but a program
that starts many runs wants them all stored. So the caller sends only some at a time, and the others wait for their
turn. This applies only to requests with the default timeout.

Each component has two *lines* for each worker: one for starts, and one for other requests. The lines in use share
``IN_FLIGHT`` equally. A line never waits for another one, so a slow or absent receiver holds up only its own requests,
and a cancel does not wait behind the starts of other runs. Each waiting request belongs to a coroutine of the program,
which bounds their number.

Waiting needs no timer. The timeout of a request counts from the last answer in its line. If answers stop, the requests
in flight time out, and those behind them get their turn with no time left.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from typing import Final, final

from quorate.app.common.durations import CALL_TIMEOUT

__all__ = ["START_OF_EXECUTE", "Pacer", "RequestLine"]

IN_FLIGHT: Final = 256
"""How many requests all lines together keep in flight. Each line may send at least one."""
EXECUTES_MAX: Final = 1024
"""How many ``execute`` requests may be open. Further ones are sent as starts, and then ask for the result.

A worker holds back the answer to ``execute`` while the run works. In a line, such requests would limit how many runs
work at a time, so they pass outside of the lines.
"""
START_OF_EXECUTE: Final = {"execute": "start", "execute_with": "start_with"}


@final
class RequestLine:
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
    """The lines of one caller. A *burst* lasts from when more than ``IN_FLIGHT`` requests are open until none is."""

    def __init__(self) -> None:
        self.burst_deadline = 0.0
        """One timeout after the burst's last answer, or 0 outside of a burst. Until then, requests are sent again."""
        self._loop = asyncio.get_running_loop()
        self._lines: dict[tuple[str, str, bool], RequestLine] = {}
        self._last_turns: dict[tuple[str, bytes], tuple[RequestLine, asyncio.Future[float]]] = {}
        """By component and key, the newest open request that had to wait. The key's next request must not pass it."""
        self._open_count = 0
        self._execute_count = 0

    def enter(
        self, component: str, key: bytes, worker: str, is_start: bool
    ) -> tuple[RequestLine, asyncio.Future[float] | None]:
        """Add a request to its line. If it has to wait, also return its turn, whose result will be its deadline."""
        self._count_request()
        last = self._last_turns.get((component, key))
        line = self._lines.get(target := (component, worker, is_start) if last is None else last[0].target)
        if line is None:
            line = self._lines[target] = RequestLine(target)
        elif line.waiting or not self._has_room(line):
            turn = self._loop.create_future()
            line.waiting[turn] = time.monotonic()
            self._last_turns[component, key] = line, turn
            return line, turn
        line.in_flight += 1
        return line, None

    def enter_execute(self) -> bool:
        """Add an ``execute`` request, which has no line. Return False instead if too many are open."""
        if self._execute_count >= EXECUTES_MAX:
            return False
        self._execute_count += 1
        self._count_request()
        return True

    def leave(
        self, line: RequestLine | None, key: bytes, turn: asyncio.Future[float] | None, is_answered: bool
    ) -> None:
        """Remove a request that has ended in any way, and let the next ones go."""
        self._open_count -= 1
        if not self._open_count:
            self.burst_deadline = 0.0
        elif is_answered:
            self._prolong_burst()
        if line is None:
            self._execute_count -= 1
            return
        if turn is not None and self._last_turns.get((line.target[0], key)) == (line, turn):
            del self._last_turns[line.target[0], key]
        if turn is not None and turn in line.waiting:
            del line.waiting[turn]
            return
        line.in_flight -= 1
        if is_answered and line.waiting:
            line.answered_at = time.monotonic()
        while line.waiting and self._has_room(line):
            turn, arrived_at = line.waiting.popitem(last=False)
            line.in_flight += 1  # also for a request that has just been canceled, because it has yet to leave
            if not turn.cancelled():
                turn.set_result(max(arrived_at, line.answered_at) + CALL_TIMEOUT)
        if not line.in_flight:
            del self._lines[line.target]

    def _has_room(self, line: RequestLine) -> bool:
        return line.in_flight * len(self._lines) < IN_FLIGHT

    def _count_request(self) -> None:
        self._open_count += 1
        if self._open_count > IN_FLIGHT and not self.burst_deadline:
            self.burst_deadline = time.monotonic() + CALL_TIMEOUT
            # No answer is read until all coroutines of a gather() have begun. Do not count that time.
            self._loop.call_soon(self._prolong_burst)

    def _prolong_burst(self) -> None:
        if self.burst_deadline:
            self.burst_deadline = time.monotonic() + CALL_TIMEOUT
