"""Flood detection, which a worker uses to decide whether a call can finish in time. Pure.

Estimates err on the side of serving: a call that waits too long is still refused when its turn comes, but a call that
was refused by mistake is lost.
"""

from __future__ import annotations

from typing import final

from quorate.app.core._core import FLOOD_SHARE

__all__ = ["Flood"]


@final
class Flood:
    """Distinguishes a flood (sustained overload) from a burst.

    A burst may use all of its time, because the queue drains behind it. Under a flood a long queue serves no more calls
    than a short one, but each of them later, and it delays the recovery (as in CoDel, RFC 8289). A flood starts once a
    queue has kept refusing new calls for a while, and ends when the refusals stop.

    >>> flood = Flood()
    >>> for arrival in 0.0, 0.5, 1.0:
    ...     flood.add_refusal(arrival, arrival, seconds=5.0)
    >>> flood.limits(1.5, seconds=5.0), flood.limits(1.5, seconds=60.0), flood.limits(2.5, seconds=5.0)
    (True, False, False)
    """

    __slots__ = ("_first_arrival", "_seconds", "_until", "is_possible")

    def __init__(self) -> None:
        self.is_possible = False
        self._first_arrival = self._seconds = 0.0
        self._until = -1.0

    def add_refusal(self, now: float, arrived_at: float, seconds: float) -> None:
        """Note that a call with a timeout of ``seconds`` was refused."""
        window = seconds * FLOOD_SHARE
        if now > self._until:
            self._first_arrival, self.is_possible = arrived_at, False
        self.is_possible |= abs(arrived_at - self._first_arrival) >= window
        self._until, self._seconds = max(self._until, now + window), seconds

    def limits(self, now: float, seconds: float) -> bool:
        """Return whether a call may queue for only part of its timeout. Much longer timeouts are exempt."""
        self.is_possible &= now <= self._until
        return self.is_possible and seconds <= 2 * self._seconds
