"""Waiting for a condition in a test."""

from __future__ import annotations

import time
from collections.abc import Callable


def until[T](condition: Callable[[], T | None], timeout: float = 60.0) -> T:
    """Wait until a condition returns a true value, and return that value."""
    deadline = time.monotonic() + timeout
    pause = 0.002
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true in time"
        time.sleep(pause)
        pause = min(pause * 1.1, 0.02)  # a short wait ends promptly, and a long one costs little
    return result
