"""Deadlines of many calls, nearly all of which end earlier. One timer of the event loop serves all of them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final, TypeVar, final

__all__ = ["Deadlines"]

T = TypeVar("T")

LATE_SECONDS: Final = 0.01
"""How late a function may be called, so that deadlines close to each other share one timer."""


@final
class Deadlines:
    """Calls functions at their deadlines, unless they are removed before. Uses the clock of one event loop.

    The timer is set to the earliest deadline since it expired last. That call has usually ended by then, so an
    expired timer checks all deadlines. This happens rarely, and adding or removing a deadline costs no more than a
    dict entry.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop: Final = loop
        self._waiting: dict[Any, tuple[float, Callable[[Any], object]]] = {}
        self._next = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def add(self, at: float, function: Callable[[T], object], argument: T) -> None:
        """Call ``function(argument)`` at a time of the loop's clock, or a little later.

        Each argument has one function at a time.
        """
        self._waiting[argument] = (at, function)
        if at < self._next:
            self._set(at)

    def move(self, argument: object, at: float) -> None:
        """Change the deadline of an argument, if it has one."""
        if argument in self._waiting:
            self.add(at, self._waiting[argument][1], argument)

    def remove(self, argument: object) -> None:
        """Remove the deadline of an argument, if it has one."""
        self._waiting.pop(argument, None)

    def _set(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._next = at
        self._timer = self.loop.call_at(at + LATE_SECONDS, self._expire)

    def _expire(self) -> None:
        self._timer, self._next = None, math.inf
        now = self.loop.time()
        for argument in [argument for argument, (at, _) in self._waiting.items() if at <= now]:
            at, function = self._waiting.get(argument, (math.inf, id))  # an earlier function may have changed it
            if at <= now:
                del self._waiting[argument]
                function(argument)
        if self._waiting:
            self._set(min(at for at, _ in self._waiting.values()))
