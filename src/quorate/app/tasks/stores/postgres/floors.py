"""Keeps scans from stepping over the same dead index entries again and again.

A claimed row leaves its entry at the start of its lane until vacuum removes it, and no vacuum can while an older
transaction is open. The same holds for the indexes of times. So each scan reports its *steps*, which are the entries
and pages that it has read. While they are few, scans begin at the start, and miss nothing. Otherwise the first live
entry becomes the *floor* of that range, and later scans begin there. New rows are above it, because they are later.

A survey can also meet many dead entries and no live one, so that it does not learn their lanes. It then notes that
stretch as a *gap*, which is a floor that spans lanes.

A row can appear below a floor, as when an attempt is given back, or in a gap. This process lowers the floor for its own
writes and for notifications. Other such rows are found when the floor expires, and one scan begins at the start again.
A floor lasts so long that those scans take about 2% of the time.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final, NamedTuple, final

from quorate.app.tasks.stores.postgres.columns import end_of_lane

__all__ = ["Floors", "PlaceRange", "Range"]

STEPS_MIN: Final = 500
"""A scan of fewer steps costs less than its statement."""
SECONDS_PER_STEP: Final = 20e-6
SECONDS_MAX: Final = 30.0
FLOORS_MAX: Final = 1000
_AFTER_ALL_PLACES: Final = b"\xff" * 9

type Range = tuple[str, bytes]
"""A task with the prefix of a lane or the start of a gap. Or no task, with the name of an index of times."""


class PlaceRange(NamedTuple):
    """Some places of a task that a survey reads."""

    task: str
    low: bytes
    high: bytes
    is_below_floor: bool = False
    """Whether this is the range of a floor that has expired."""


@dataclasses.dataclass(slots=True)
class _Floor:
    position: bytes
    expires: float
    lowered_to: bytes | None = None
    """The lowest position that was written since the latest scan began, which that scan may have missed."""


@final
class Floors:
    """The floors that one process knows."""

    def __init__(self) -> None:
        self._floors: dict[Range, _Floor] = {}
        self._gaps: set[Range] = set()
        """The floors that are gaps."""
        self.last_written: Final[dict[Range, bytes]] = {}
        """A recent position in each range. It serves as the floor if a scan finds no live entry at all."""

    def position_of(self, range: Range) -> bytes | None:
        """Return the position at which a scan begins, or None for the start of the range."""
        floor = self._floors.get(range)
        return floor.position if floor is not None and time.monotonic() < floor.expires else None

    def begin_scan(self, range: Range) -> bytes | None:
        """Like :meth:`position_of`, for a scan whose result goes to :meth:`end_scan`."""
        if (floor := self._floors.get(range)) is not None:
            floor.lowered_to = None
        return self.position_of(range)

    def end_scan(self, range: Range, begin: bytes | None, first: bytes | None, steps: int) -> None:
        """Note the first live position that a scan from ``begin`` has found, if any, and the steps that it took."""
        floor = self._floors.get(range)
        if begin is None and steps < STEPS_MIN:
            if floor is not None:
                self._drop(range)
            return
        if floor is None:
            if first is None or begin is not None:
                return
            if len(self._floors) == FLOORS_MAX:
                self._drop(min(self._floors, key=lambda other: self._floors[other].expires))
            floor = self._floors[range] = _Floor(first, -math.inf)
        if first is not None:
            floor.position = min(first, floor.lowered_to or first)
        if begin is None:
            floor.expires = time.monotonic() + min(steps * SECONDS_PER_STEP, SECONDS_MAX)

    def note_empty(self, span: PlaceRange, steps: int) -> None:
        """Note that a survey has found no live entry in a span."""
        if steps >= STEPS_MIN and (range := (span.task, span.low)) not in self._floors:
            self.end_scan(range, None, span.high, steps)
            self._gaps.add(range)

    def _drop(self, range: Range) -> None:
        del self._floors[range]
        self._gaps.discard(range)

    def lower(self, range: Range, position: bytes) -> None:
        """Note that a row has got this position."""
        if len(self.last_written) == FLOORS_MAX:
            self.last_written.clear()
        self.last_written[range] = position
        for gap in list(self._gaps):
            if gap[0] == range[0] and gap[1] <= position < self._floors[gap].position:
                self._cut_out(gap, range[1])
        if (floor := self._floors.get(range)) is not None:
            floor.position = min(floor.position, position)
            floor.lowered_to = min(position, floor.lowered_to or position)

    def _cut_out(self, gap: Range, prefix: bytes) -> None:
        """Replace a gap by its parts before and after a lane."""
        floor = self._floors[gap]
        self._drop(gap)
        for low, high in (gap[1], prefix), (end_of_lane(prefix), floor.position):
            if low < high and (part := (gap[0], low)) not in self._floors and len(self._floors) < FLOORS_MAX:
                self._floors[part] = _Floor(high, floor.expires)
                self._gaps.add(part)

    def seconds_left(self, is_wanted: Callable[[Range], bool]) -> float:
        """Return the time until the first floor of some ranges expires."""
        expiries = (floor.expires for range, floor in self._floors.items() if is_wanted(range))
        return min(expiries, default=math.inf) - time.monotonic()

    def plan_survey(self, tasks: Collection[str], start: bytes) -> list[PlaceRange]:
        """Return the spans of each task from a place on, in order. Those below a valid floor are left out."""
        ranges: defaultdict[str, list[Range]] = defaultdict(list)
        for range in sorted(self._floors):
            earlier = ranges[range[0]]
            while earlier and range in self._floors and range[1] < self._floors[earlier[-1]].position:
                self._drop(earlier.pop() if earlier[-1] in self._gaps else range)  # rows have arrived in the gap
            if range in self._floors:
                earlier.append(range)
        spans = []
        for task in dict.fromkeys(tasks):
            low = start
            for range in ranges.get(task, ()):
                if (position := self._floors[range].position) > start:
                    spans.append(PlaceRange(task, low, range[1]))
                    if self.begin_scan(range) is None:
                        spans.append(PlaceRange(task, max(range[1], start), position, is_below_floor=range[1] >= start))
                    low = position
            spans.append(PlaceRange(task, low, _AFTER_ALL_PLACES))
        return [span for span in spans if span.low < span.high or span.is_below_floor]
