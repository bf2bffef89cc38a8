"""A set of items sorted by due time. Pure."""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable
from typing import Generic, TypeVar, final

from sortedcontainers import SortedList  # type: ignore[import-untyped]

__all__ = ["Timetable"]

T = TypeVar("T", bound=Hashable)


@final
class Timetable(Generic[T]):
    """A set in which each item has a time.

    >>> table = Timetable()
    >>> for item, due in ("a", 5.0), ("b", 3.0), ("a", 1.0), ("b", 9.0):
    ...     table.add(item, due)
    >>> table.pop(0), table.pop(0), table.next_time
    (('a', 1.0), ('b', 3.0), inf)
    """

    def __init__(self) -> None:
        self._rows: dict[T, tuple[float, int, T]] = {}
        self._sorted = SortedList()
        self._order = itertools.count()

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, item: T) -> bool:
        return item in self._rows

    @property
    def next_time(self) -> float:
        """The earliest time."""
        return self._sorted[0][0] if self._rows else math.inf

    @property
    def last_time(self) -> float:
        """The latest time."""
        return self._sorted[-1][0] if self._rows else -math.inf

    def add(self, item: T, due: float) -> None:
        """Add an item. If it is there already, the earlier time wins."""
        if item not in self._rows or due < self._rows[item][0]:
            self.discard(item)
            row = self._rows[item] = (due, next(self._order), item)
            self._sorted.add(row)

    def discard(self, item: T) -> None:
        """Remove an item, if it is there."""
        if item in self._rows:
            self._sorted.remove(self._rows.pop(item))

    def pop(self, index: int) -> tuple[T, float]:
        """Remove the earliest item (0) or the latest (-1), and return it with its time."""
        due, _, item = self._sorted.pop(index)
        del self._rows[item]
        return item, due
