"""The room that one worker has for attempts at tasks. Pure.

A *bound* is a number of places with a name: those of a queue, of a task's ``concurrency=``, of the worker's threads, or
of its child processes. An attempt takes a place in all bounds of its task at once, or in none, and never waits here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, final

from quorate.app.limits.client import Ticket
from quorate.app.tasks.dispatch.messages import OFFERS, Room

__all__ = ["CHILDREN", "THREADS", "Admission", "TaskPermit"]

THREADS: Final = "threads"
CHILDREN: Final = "children"
"""The two bounds that tasks of different queues can share."""
_CLOSED: Final = "closed"
"""A bound without places, for the tasks that this worker must not begin."""


@final
class Admission:
    """``bounds`` has the size of each bound of each task. ``on_room`` is called when a place has become free."""

    def __init__(self, bounds: Mapping[str, Mapping[str, int]], on_room: Callable[[], None]) -> None:
        self.count = 0
        """The number of permits that are held."""
        self.sharing: Final = {task for task, sizes in bounds.items() if THREADS in sizes or CHILDREN in sizes}
        """The tasks that compete with those of other queues."""
        self._all_needs = {task: tuple(sizes) for task, sizes in bounds.items()}
        self._needs: dict[str, tuple[str, ...]] = {}
        """The bounds of the tasks that may begin."""
        self._free = {bound: size for sizes in bounds.values() for bound, size in sizes.items()} | {_CLOSED: 0}
        self._on_room = on_room

    def allow(self, tasks: Iterable[str]) -> None:
        """Let only these tasks begin from now on."""
        self._needs = {task: self._all_needs[task] for task in tasks}

    def is_allowed(self, task: str) -> bool:
        """Return whether a task may begin if there is room."""
        return task in self._needs

    def has_room(self, task: str) -> bool:
        """Return whether :meth:`admit` would return a permit."""
        return min(map(self._free.__getitem__, self._needs.get(task, (_CLOSED,))), default=1) > 0

    def describe(self, queue: str, tasks: Iterable[str], offers_max: int) -> Room:
        """Return the room for some tasks of a queue."""
        needs = {task: self._needs.get(task, (_CLOSED,)) for task in tasks}
        free = {bound: self._free[bound] for bounds in needs.values() for bound in bounds}
        return Room(free | {OFFERS: min(self._free.get(f"queue {queue}", offers_max), offers_max)}, needs)

    def admit(self, task: str) -> TaskPermit | None:
        """Return the permit for one attempt, or None if there is no room."""
        if not self.has_room(task):
            return None
        for bound in self._needs[task]:
            self._free[bound] -= 1
        self.count += 1
        return TaskPermit(self, task)

    def release(self, task: str) -> None:
        """Free the places of a permit."""
        for bound in self._all_needs[task]:
            self._free[bound] += 1
        self.count -= 1
        self._on_room()

    def note_lent_thread(self, change: int) -> None:
        """Do not count a thread while it waits for Quorate. It may be waiting for a task that needs a thread."""
        if THREADS in self._free:
            self._free[THREADS] += change
            self._on_room()


@final
class TaskPermit:
    """The places of one attempt. It implements ``AttemptPermit``."""

    __slots__ = ("_admission", "_task", "on_release", "tickets")

    def __init__(self, admission: Admission, task: str) -> None:
        self.tickets: Sequence[Ticket] = ()
        self.on_release: Callable[[], None] | None = None
        self._admission: Admission | None = admission
        self._task = task

    @property
    def is_valid(self) -> bool:
        """Whether the attempt may still begin."""
        return self._admission is not None and self._admission.is_allowed(self._task)

    def release(self) -> None:
        """Give the places and the tickets back. Further calls do nothing."""
        admission, self._admission = self._admission, None
        if admission is not None:
            for ticket in self.tickets:
                ticket.release()
            admission.release(self._task)
            if self.on_release is not None:
                self.on_release()
