"""Reads the last rows of a range from a service that can only read forward."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from quorate.store import KeyValue

__all__ = ["read_backward"]

SLACK_ROWS: Final = 32
"""A probe reads this many rows more than are needed, so that the search may end before it is exact."""


async def read_backward(
    read: Callable[[bytes, bytes, int], Awaitable[list[KeyValue]]], start: bytes, end: bytes, limit: int
) -> list[KeyValue]:
    """Return the last ``limit`` rows with ``start <= key < end``, in descending order.

    A short range takes one read. Otherwise this searches for the key from which few enough rows are left, by treating
    keys as numbers. Keys crowd in tiny parts of their space, so steps in the same direction grow exponentially.
    """
    rows: list[KeyValue] = []
    low = probe = start
    streak = 0  # consecutive probes with too many rows (positive) or too few (negative)
    while len(rows) < limit and start < end:
        needed = limit - len(rows)
        page = await read(probe, end, needed + SLACK_ROWS)
        if len(page) < needed + SLACK_ROWS:
            rows += reversed(page)
            end, streak = probe, min(streak, 0) - 1
        else:
            low, streak = page[-needed].key, max(streak, 0) + 1
        if low >= end:  # rows were deleted meanwhile
            low = start
        probe = _between(low, end, streak)
    return rows[:limit]


def _between(low: bytes, high: bytes, streak: int) -> bytes:
    """Return a key with ``low <= key < high``, which is nearer to ``high`` after a positive streak."""
    width = max(len(low), len(high))
    first, last = (int.from_bytes(key.ljust(width, b"\0"), "big") for key in (low, high))
    step = (last - first) >> (1 << min(max(abs(streak) - 1, 0), 16))
    number = last - max(step, 1) if streak > 0 else first + step
    return low if number <= first else number.to_bytes(width, "big")
