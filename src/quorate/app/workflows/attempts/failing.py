"""Counts recent failures for the health checks.

A worker has two counters for each workflow: one for attempts at steps, and one for runs that have ended.
"""

from __future__ import annotations

from collections import deque
from typing import Final, final

from quorate.app.core.records.failures import RecentCalls
from quorate.app.limits.starts import Starts
from quorate.app.stats.error_kinds import kind_of_error, merge_errors
from quorate.app.stats.problems import first_line

__all__ = ["Failures"]

WINDOW_SECONDS: Final = 300.0
KINDS_MAX: Final = 16
"""How many kinds of errors are counted. A further one replaces the rarest."""


@final
class Failures:
    """Counts how many of the recent attempts or runs have failed.

    Callers increment ``total`` for every attempt or run, and call :meth:`add` only for a failure.
    """

    def __init__(self) -> None:
        self.total = 0
        self._failures = Starts()
        self._last_error = ""
        self._kinds: dict[str, tuple[str, Starts]] = {}
        """For each kind of error, a text that is true of all of them, and the failures."""
        self._total_samples: deque[tuple[float, int]] = deque()
        """Samples of ``total`` from the last ``WINDOW_SECONDS``, as pairs of a time and a value."""
        self._total_before_window = 0
        """The value that ``total`` had ``WINDOW_SECONDS`` ago, according to the samples."""

    def add(self, error: str, now: float) -> None:
        """Count a failure."""
        self._failures.add(now, 1, shortest=WINDOW_SECONDS, longest=WINDOW_SECONDS)
        self._last_error = first_line(error)
        kinds, kind = self._kinds, kind_of_error(self._last_error)
        if kind not in kinds and len(kinds) == KINDS_MAX:
            del kinds[min(kinds, key=lambda other: kinds[other][1].count(now, WINDOW_SECONDS))]
        text, failures = kinds.get(kind) or (self._last_error, Starts())
        failures.add(now, 1, shortest=WINDOW_SECONDS, longest=WINDOW_SECONDS)
        kinds[kind] = merge_errors(text, self._last_error), failures

    def recent(self, now: float) -> RecentCalls:
        """Return the counts of the last five minutes.

        Call this every few seconds. Each call also records the current ``total``, and later calls use these samples to
        tell how much of ``total`` falls into the five minutes.
        """
        totals = self._total_samples
        if not totals or totals[-1][1] != self.total:
            totals.append((now, self.total))
        while totals and totals[0][0] <= now - WINDOW_SECONDS:
            self._total_before_window = totals.popleft()[1]
        failed = self._failures.count(now, WINDOW_SECONDS)
        total = max(self.total - self._total_before_window, failed)
        if not failed:
            self._kinds.clear()
            return RecentCalls(total)
        counts = {error: failures.count(now, WINDOW_SECONDS) for error, failures in self._kinds.values()}
        return RecentCalls(total, failed, self._last_error, {error: count for error, count in counts.items() if count})
