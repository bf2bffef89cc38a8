"""Helpers of the storage tests: sizes, and the content of a log as plain values."""

from __future__ import annotations

from collections.abc import Callable

from quorate.storage import Log, Replayed

SMALL = 4096
"""The smallest segment size, with seven sectors for records."""

OpenLog = Callable[..., Log]
Content = tuple[tuple[int, int, int], tuple[int, int], tuple[int, int], list[tuple[int, int, int, bytes]]]


def content(of: Replayed | None) -> Content:
    """Return the whole content of a log: hard state, base, last, and the entries."""
    assert of is not None
    return of.hard_state, of.base, of.last, of.entries()


def fill(log: Log, segments: int, *, size: int = 300, term: int = 1) -> None:
    """Append entries until the log has ``segments`` more segments."""
    goal = len(log.segments) + segments
    while len(log.segments) < goal:
        log.wait(log.append([(term, bytes([log.last[1] % 251]) * size)]))
