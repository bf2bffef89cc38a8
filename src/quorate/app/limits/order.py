"""The order of limits and of queues: higher priorities go first, and within a priority, groups take turns. Pure."""

from __future__ import annotations

import bisect
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import final

__all__ = ["FairOrder"]


@final
class FairOrder[T]:
    """One item for each pair of a priority and a group, in the order in which they are served.

    >>> order = FairOrder()
    >>> for priority, group in (0, "a"), (0, "b"), (5, "c"):
    ...     order.add(priority, group, group)
    >>> order.move(0, "a")
    >>> [list(level) for level in order.levels()]
    [['c'], ['b', 'a']]
    """

    def __init__(self) -> None:
        self._levels: dict[int, OrderedDict[str, T]] = {}
        self._priorities: list[int] = []
        """The keys of ``_levels``, in ascending order."""

    def first(self) -> T | None:
        """Return the item whose turn it is, or None if there are no items."""
        return next(iter(self._levels[self._priorities[-1]].values())) if self._priorities else None

    def levels(self) -> Iterator[Iterable[T]]:
        """Yield the items of each priority, beginning with the highest."""
        return (self._levels[priority].values() for priority in reversed(self._priorities))

    def get(self, priority: int, group: str) -> T | None:
        """Return the item of a group, or None."""
        return self._levels[priority].get(group) if priority in self._levels else None

    def add(self, priority: int, group: str, item: T) -> None:
        """Add a group, whose turn comes after that of all others of its priority."""
        if priority not in self._levels:
            self._levels[priority] = OrderedDict()
            bisect.insort(self._priorities, priority)
        self._levels[priority][group] = item

    def move(self, priority: int, group: str, *, to_front: bool = False) -> None:
        """End the turn of a group, or give that turn back."""
        self._levels[priority].move_to_end(group, last=not to_front)

    def remove(self, priority: int, group: str) -> None:
        """Remove a group."""
        del self._levels[priority][group]
        if not self._levels[priority]:
            del self._levels[priority]
            del self._priorities[bisect.bisect_left(self._priorities, priority)]
