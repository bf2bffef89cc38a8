"""What a worker knows when it decides whether a call can finish in time. Pure.

Estimates err on the side of serving: a call that waits in vain is still refused when its turn comes, but a call that
was refused by mistake is lost.
"""

from __future__ import annotations

from collections import deque
from typing import Final, final

__all__ = ["FLOOD_SHARE", "Durations", "Flood"]

SAMPLES: Final = 32
SAMPLES_MIN: Final = 4
UPDATE_SECONDS: Final = 0.02
UPDATE_SAMPLES: Final = 256
"""Estimates are computed again after this time, or after this many invocations."""
QUICK_SECONDS: Final = 0.0002
FLOOD_SHARE: Final = 0.2
"""During a flood, a call may wait for this part of its time."""


@final
class Durations:
    """How long the recent invocations of one method took, in seconds.

    >>> durations = Durations()
    >>> for seconds in 0.1, 0.1, 9.0, 0.1:
    ...     durations.add(seconds, seconds, 0.0, now=1.0)
    >>> durations.busy, durations.total
    (0.1, 0.1)
    """

    __slots__ = ("_samples", "_unseen", "_update_at", "busy", "negligible", "resumed", "total")

    def __init__(self) -> None:
        self.busy = 0.0
        """How long an invocation keeps its key busy. The lower quartile, because it is multiplied by a queue."""
        self.total = 0.0
        """The median time from its start to its answer."""
        self.resumed = 0.0
        """How long it runs in the event loop after its first wait. The mean without the largest sample."""
        self.negligible = 0.0
        """A shorter invocation need not be added, because all recent ones were that short."""
        self._samples: deque[tuple[float, float, float]] = deque(maxlen=SAMPLES)
        self._unseen, self._update_at = 0, 0.0

    def add(self, busy: float, total: float, resumed: float, now: float) -> None:
        """Add the durations of one invocation."""
        self._samples.append((busy, total, resumed))
        self._unseen, self.negligible = self._unseen + 1, 0.0
        if (now >= self._update_at or self._unseen >= UPDATE_SAMPLES) and (count := len(self._samples)) >= SAMPLES_MIN:
            self._unseen, self._update_at = 0, now + UPDATE_SECONDS
            all_busy, all_total, all_resumed = zip(*self._samples, strict=True)
            self.busy = sorted(all_busy)[(count - 1) // 4]
            self.total = sorted(all_total)[(count - 1) // 2]
            self.resumed = (sum(all_resumed) - max(all_resumed)) / (count - 1)
            self.negligible = QUICK_SECONDS if max(all_total) < QUICK_SECONDS else 0.0


@final
class Flood:
    """Tells a flood from a burst.

    A burst may use all of its time, because the queue drains behind it. Under a flood a long queue serves no more calls
    than a short one, but each of them later, and it delays the recovery (as in CoDel, RFC 8289). A flood is under way
    once the calls that a queue has refused have kept arriving for a while, and it ends when the refusals do.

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
        """Return whether a call may wait only for a part of its time. A flood spares callers with much more time."""
        self.is_possible &= now <= self._until
        return self.is_possible and seconds <= 2 * self._seconds
