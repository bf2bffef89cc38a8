"""The room that one worker has for attempts at tasks. This module does no I/O.

A *bound* is a number of places with a name: those of a queue, of a task's ``concurrency=``, of the worker's threads, or
of its child processes. An attempt takes a place in all bounds of its task.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, final

__all__ = ["CHILDREN", "THREADS", "Room", "RoomPlan"]

THREADS: Final = "threads"
CHILDREN: Final = "children"
"""The two bounds that tasks of different queues can share."""


@final
class Room:
    """``bounds`` has the size of each bound of each task. ``on_free`` is called when a place has become free."""

    def __init__(self, bounds: Mapping[str, Mapping[str, int]], on_free: Callable[[], None]) -> None:
        self.allowed: frozenset[str] = frozenset()
        """The tasks that may begin in this worker now."""
        self._needs = {task: tuple(sizes) for task, sizes in bounds.items()}
        self._free = {bound: size for sizes in bounds.values() for bound, size in sizes.items()}
        self._on_free = on_free

    def plan(self) -> RoomPlan:
        """Return a copy of the free places, for planning one request."""
        return RoomPlan(self._needs, dict(self._free))

    def take(self, task: str) -> None:
        """Take the places of one attempt."""
        for bound in self._needs[task]:
            self._free[bound] -= 1

    def release(self, task: str) -> None:
        """Free the places of one attempt."""
        for bound in self._needs[task]:
            self._free[bound] += 1
        self._on_free()

    def lend(self, bound: str, change: int) -> None:
        """Add places to a bound while attempts wait for other tasks, or take them back."""
        if bound in self._free:
            self._free[bound] += change
            self._on_free()


@final
class RoomPlan:
    """The places that are left while a request is being planned."""

    def __init__(self, needs: Mapping[str, tuple[str, ...]], free: dict[str, int]) -> None:
        self._needs, self._free = needs, free

    def count(self, tasks: Iterable[str]) -> int:
        """Return how many attempts fit, whichever of these tasks they belong to."""
        return min(self._free[bound] for task in tasks for bound in self._needs[task])

    def fits(self, task: str) -> bool:
        """Return whether one more attempt at a task fits."""
        return min(map(self._free.__getitem__, self._needs[task])) > 0

    def reserve(self, tasks: Collection[str], count: int) -> None:
        """Set aside the places for attempts that may belong to any of these tasks."""
        for bound in {bound for task in tasks for bound in self._needs[task]}:
            self._free[bound] -= count
