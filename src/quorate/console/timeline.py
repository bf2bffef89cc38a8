"""Lays out the steps of a run along an axis of time. Pure. Positions are percentages of the width.

A run has steps of a millisecond beside waits of days. So the axis shortens each long stretch in which nothing happens.
"""

from __future__ import annotations

import bisect
import itertools
import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, final

from quorate.app.workflows.operations.control import StepReport

__all__ = ["Bar", "Timeline", "lay_out"]

GAP_FACTOR: Final = 6
"""A stretch is drawn at most this many times as long as the median one."""
GAP_SECONDS_MIN: Final = 0.02
BAR_WIDTH_MIN: Final = 0.8
TICKS: Final = (0, 25, 50, 75, 100)
WAITS: Final = ("sleep", "signal", "child")


class Bar(NamedTuple):
    """An attempt, a pause between attempts, a wait, a folded loop, or a stretch that the axis shortens."""

    kind: str
    x: float
    width: float
    seconds: float


class Timeline(NamedTuple):
    """The bars of each row, the shortened stretches, and the seconds since the run's start at each tick."""

    rows: list[list[Bar]]
    gaps: list[Bar]
    ticks: list[float]


@final
class _Axis:
    def __init__(self, times: Iterable[float], is_linear: bool) -> None:
        self._times = sorted(set(times))
        if len(self._times) == 1:  # under the clock of a test, nothing takes time
            self._times.append(self._times[0] + 0.001)
        lengths = [end - start for start, end in itertools.pairwise(self._times)]
        longest = max(lengths) if is_linear else max(GAP_FACTOR * statistics.median_low(lengths), GAP_SECONDS_MIN)
        ends = [0.0, *itertools.accumulate(min(length, longest) for length in lengths)]
        self._positions = [100 * end / ends[-1] for end in ends]
        self.gaps: Final = [
            self.bar("gap", start, end) for start, end in itertools.pairwise(self._times) if end - start > longest
        ]

    def bar(self, kind: str, start: float, end: float) -> Bar:
        """Return a bar between two of the axis's times. Workers' clocks differ, so it may end before it starts."""
        left, right = (self._positions[bisect.bisect_left(self._times, time)] for time in (start, end))
        width = max(right - left, BAR_WIDTH_MIN)
        return Bar(kind, round(min(left, 100 - width), 2), round(width, 2), max(end - start, 0.0))

    def time_at(self, position: float) -> float:
        """Return the time that is drawn at a position."""
        index = min(bisect.bisect_right(self._positions, position), len(self._times) - 1)
        (left, right), (start, end) = self._positions[index - 1 : index + 1], self._times[index - 1 : index + 1]
        return start + (end - start) * (position - left) / ((right - left) or 1)


def _spans(step: StepReport, now: float) -> Iterator[tuple[str, float, float]]:
    started, ended = step.started.timestamp(), now if step.ended is None else step.ended.timestamp()
    attempts = [("failed", attempt.started.timestamp(), attempt.ended.timestamp()) for attempt in step.failures]
    if step.kind in WAITS:
        attempts.append((f"wait {step.state}", started, ended))
    elif not attempts or step.state in ("running", "completed") or started > attempts[-1][1]:
        attempts.append(("pause" if step.state == "waiting" else step.state, started, ended))
    elif ended > attempts[-1][2]:  # the last attempt has failed, and the next one has not begun
        attempts.append(("pause", attempts[-1][2], ended))
    for (_, _, start), (_, end, _) in itertools.pairwise(attempts):
        if end > start:
            yield "pause", start, end
    yield from attempts


def _spans_of_row(steps: Sequence[StepReport], now: float) -> list[tuple[str, float, float]]:
    if len(steps) == 1:
        return list(_spans(steps[0], now))
    ends = [step.ended for step in steps if step.ended is not None]
    start = min(step.started for step in steps).timestamp()
    return [
        ("loop completed", start, max(ends).timestamp()) if len(ends) == len(steps) else ("loop running", start, now)
    ]


def lay_out(rows: Sequence[Sequence[StepReport]], origin: float, now: float, *, is_linear: bool) -> Timeline:
    """Return the timeline of a run that started at ``origin``. Open steps reach until ``now``."""
    spans = [_spans_of_row(steps, now) for steps in rows]
    if not spans:
        return Timeline([], [], [])
    axis = _Axis((time for row in spans for _, start, end in row for time in (start, end)), is_linear)
    bars = [[axis.bar(*span) for span in row] for row in spans]
    return Timeline(bars, axis.gaps, [max(axis.time_at(tick) - origin, 0.0) for tick in TICKS])
