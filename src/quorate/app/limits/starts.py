"""Counts events, such as the starts of steps, in a sliding window of time. This module does no I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final, final

__all__ = ["Starts"]

BUCKETS_PER_WINDOW: Final = 100


@final
class Starts:
    """Counts the starts in a sliding window. Starts that are close together share a bucket, a pair of time and count.

    A bucket has the time of its latest start, so its earlier starts may be counted a little too long.

    >>> starts = Starts()
    >>> for now in (0.0, 0.001, 0.5):
    ...     starts.add(now, 1, shortest=1.0, longest=1.0)
    >>> starts.count(1.0, 1.0), starts.next_expiry(1.0, 1.0), starts.count(1.001, 1.0)
    (3, 1.001, 1)
    """

    def __init__(self, buckets: Iterable[tuple[float, int]] = ()) -> None:
        self.buckets: Final = deque(buckets)
        self._bucket_opened_at = -math.inf

    def add(self, now: float, count: int, *, shortest: float, longest: float) -> None:
        """Record ``count`` starts at the time ``now``.

        ``shortest`` and ``longest`` are the lengths, in seconds, of the shortest and the longest window that
        :meth:`count` will be asked about. They decide how wide a bucket is, and how long it is kept.
        """
        buckets = self.buckets
        if buckets and now < self._bucket_opened_at + shortest / BUCKETS_PER_WINDOW:
            buckets[-1] = max(now, buckets[-1][0]), buckets[-1][1] + count
            return
        self._bucket_opened_at = now
        buckets.append((max(now, buckets[-1][0]) if buckets else now, count))
        while buckets[0][0] + longest < now:
            buckets.popleft()

    def count(self, now: float, seconds: float) -> int:
        """Return the number of starts in the last ``seconds`` before ``now``."""
        total = 0
        for at, count in reversed(self.buckets):
            if at + seconds <= now:
                break
            total += count
        return total

    def next_expiry(self, now: float, seconds: float) -> float:
        """Return when the oldest start of the last ``seconds`` stops being counted, or infinity if there is none."""
        return next((at + seconds for at, _ in self.buckets if at + seconds > now), math.inf)
