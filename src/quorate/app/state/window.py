"""Notices that the store does not keep up. Pure.

A call that has started can no longer be refused. So calls must wait before they start, and not in the queue of a slow
store, where they would pass their deadlines and still be committed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, final

__all__ = ["Window"]

SIZE_MIN: Final = 64
SIZE_MAX: Final = 4096
QUICK_SECONDS: Final = 0.25
SLOW_SECONDS: Final = 1.0


@final
class Window:
    """The requests that are in flight in a store, and how many should be.

    Like the congestion window of TCP, the size doubles with each round of quick commits, and halves after a slow one.
    """

    __slots__ = ("_shrunk_at", "on_room", "requests", "size")

    def __init__(self) -> None:
        self.requests = 0
        self.size = 4 * SIZE_MIN
        self.on_room: Callable[[], None] | None = None
        """Called once, when there is room again."""
        self._shrunk_at = 0.0

    def begin(self) -> float:
        """Count a request, and return the argument for :meth:`end`."""
        self.requests += 1
        return time.monotonic()

    def end(self, began: float, *, is_commit: bool = False) -> None:
        """Count the end of a request. Quick reads say nothing about how many commits the store can take."""
        now = time.monotonic()
        if now - began < QUICK_SECONDS:
            if is_commit and self.size < SIZE_MAX and 2 * self.requests >= self.size:  # only a used window is tested
                self.size += 1
        elif now - began > SLOW_SECONDS and now > self._shrunk_at + QUICK_SECONDS:
            self.size, self._shrunk_at = max(self.size // 2, SIZE_MIN), now
        self.requests -= 1
        if self.on_room is not None and self.requests < self.size:
            on_room, self.on_room = self.on_room, None
            on_room()
