"""Keeps scans from stepping over the same dead index entries again and again.

A claimed row leaves its entry at the start of its lane until vacuum removes it, and no vacuum can while an older
transaction is open. The same holds for the indexes of times. So each scan reports its *steps*, which are the entries
and pages that it has read. While they are few, scans begin at the start, and miss nothing. Otherwise the first live
entry becomes the *floor* of that range, and later scans begin there.

A row can appear below a floor, as when an attempt is given back. This process lowers the floor for its own writes and
for notifications. Other such rows are found when the floor expires, and one scan begins at the start again. A floor
lasts so long that those scans take about 2% of the time.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Iterator
from typing import Final, final

__all__ = ["Floors", "Range"]

STEPS_MIN: Final = 500
"""A scan of fewer steps costs less than its statement."""
SECONDS_PER_STEP: Final = 20e-6
SECONDS_MAX: Final = 30.0
FLOORS_MAX: Final = 1000

type Range = tuple[str, bytes]
"""A task and the prefix of a lane, or the name of an index of times and no bytes."""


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

    def __bool__(self) -> bool:
        return bool(self._floors)

    def begin_scan(self, range: Range) -> bytes | None:
        """Return the position at which a scan begins, or None for the start of the range."""
        if (floor := self._floors.get(range)) is None:
            return None
        floor.lowered_to = None
        return floor.position if time.monotonic() < floor.expires else None

    def end_scan(self, range: Range, begin: bytes | None, first: bytes | None, steps: int) -> None:
        """Note the first live position that a scan from ``begin`` has found, if any, and the steps that it took."""
        floor = self._floors.get(range)
        if begin is None and steps < STEPS_MIN:
            self._floors.pop(range, None)
            return
        if floor is None:
            if first is None or begin is not None:
                return
            if len(self._floors) == FLOORS_MAX:
                del self._floors[min(self._floors, key=lambda other: self._floors[other].expires)]
            floor = self._floors[range] = _Floor(first, -math.inf)
        if first is not None:
            floor.position = min(first, floor.lowered_to or first)
        if begin is None:
            floor.expires = time.monotonic() + min(steps * SECONDS_PER_STEP, SECONDS_MAX)

    def lower(self, range: Range, position: bytes) -> None:
        """Note that a row has got this position."""
        if (floor := self._floors.get(range)) is not None:
            floor.position = min(floor.position, position)
            floor.lowered_to = min(position, floor.lowered_to or position)

    def seconds_left(self, is_wanted: Callable[[Range], bool]) -> float:
        """Return the time until the first floor of some ranges expires."""
        expiries = (floor.expires for range, floor in self._floors.items() if is_wanted(range))
        return min(expiries, default=math.inf) - time.monotonic()

    def positions(self) -> Iterator[tuple[Range, bytes]]:
        """Yield all floors, also the expired ones."""
        return ((range, floor.position) for range, floor in self._floors.items())
