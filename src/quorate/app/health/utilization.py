"""Measures the share of the time in which a worker's event loop has work."""

from __future__ import annotations

import time
from collections import deque
from typing import Final, final

__all__ = ["Utilization"]

WINDOW_SECONDS: Final = 5.0
SECONDS_MIN: Final = 1.0
"""A shorter time says nothing, because every worker is busy while it starts."""


def _busy_seconds() -> float:
    """Return this thread's processor time. On Linux, add its waits for a processor, as under a container's quota."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return time.thread_time() + int(file.read().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return time.thread_time()


@final
class Utilization:
    """Use it only in the thread of the event loop."""

    def __init__(self) -> None:
        self._samples = deque([(time.monotonic(), _busy_seconds())])

    def measure(self) -> float | None:
        """Return the share since the last call that is at least ``WINDOW_SECONDS`` old, or None if it is too early."""
        now, busy, samples = time.monotonic(), _busy_seconds(), self._samples
        samples.append((now, busy))
        while samples[1][0] < now - WINDOW_SECONDS:
            samples.popleft()
        began_at, busy_before = samples[0]
        return min((busy - busy_before) / (now - began_at), 1.0) if now - began_at >= SECONDS_MIN else None
