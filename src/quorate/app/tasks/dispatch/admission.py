"""The room that one worker has for attempts at tasks. This module does no I/O.

A *bound* is a number of places with a name: those of a queue, of a task's ``concurrency=``, of the worker's threads, or
of its child processes. An attempt takes a place in all bounds of its task at once, or in none, and never waits here.
"""

from __future__ import annotations

import time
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
QUICK_SECONDS: Final = 0.01
"""An attempt is *quick* if it ends within this time, or within twice the time that its permit has waited for it."""
QUICK_CREDIT_MAX: Final = 32
"""A task with this lead of quick attempts over slow ones stays quick through a short stall of its worker."""


@final
class Admission:
    """``bounds`` has the size of each bound of each task. ``on_room`` is called when a place has become free."""

    def __init__(self, bounds: Mapping[str, Mapping[str, int]], on_room: Callable[[], None]) -> None:
        self.count = 0
        """The number of permits that are held."""
        self.starting = 0
        """How many of them wait for their attempts to begin, usually because of a commit."""
        self.start_seconds = 0.0
        """The moving average of that wait."""
        self.sharing: Final = {task for task, sizes in bounds.items() if THREADS in sizes or CHILDREN in sizes}
        """The tasks that compete with those of other queues."""
        self._all_needs = {task: tuple(sizes) for task, sizes in bounds.items()}
        self._needs: dict[str, tuple[str, ...]] = {}
        """The bounds of the tasks that may begin."""
        self._free = {bound: size for sizes in bounds.values() for bound, size in sizes.items()} | {_CLOSED: 0}
        self._on_room = on_room
        self._quick_credits = dict.fromkeys(bounds, 0)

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
        self.count, self.starting = self.count + 1, self.starting + 1
        return TaskPermit(self, task)

    def release(self, task: str, given_at: float, began_at: float | None) -> None:
        """Free the places of a permit. ``began_at`` is None if its attempt has not begun."""
        if began_at is None:
            self.starting -= 1
        else:
            self.start_seconds += (began_at - given_at - self.start_seconds) / 16
            is_quick = time.monotonic() - began_at < max(QUICK_SECONDS, 2 * (began_at - given_at))
            credit = self._quick_credits[task] + (1 if is_quick else -1)
            self._quick_credits[task] = min(max(credit, -1), QUICK_CREDIT_MAX)
        for bound in self._all_needs[task]:
            self._free[bound] += 1
        self.count -= 1
        self._on_room()

    def is_quick(self, task: str) -> bool:
        """Return whether a task may begin here, and most of its recent attempts, if any, were quick."""
        return task in self._needs and self._quick_credits[task] >= 0

    def note_slow(self, task: str) -> None:
        """Count a task as slow until it has a quick attempt, because its places have not become free."""
        self._quick_credits[task] = -1

    def note_lent_thread(self, change: int) -> None:
        """Do not count a thread while it waits for Quorate. It may be waiting for a task that needs a thread."""
        if THREADS in self._free:
            self._free[THREADS] += change
            self._on_room()


@final
class TaskPermit:
    """The places of one attempt. It implements ``AttemptPermit``."""

    __slots__ = ("_admission", "_began_at", "_given_at", "_task", "on_release", "tickets")

    def __init__(self, admission: Admission, task: str) -> None:
        self.tickets: Sequence[Ticket] = ()
        self.on_release: Callable[[], None] | None = None
        self._admission: Admission | None = admission
        self._task = task
        self._given_at = time.monotonic()
        self._began_at: float | None = None

    @property
    def is_valid(self) -> bool:
        """Whether the attempt may still begin."""
        return self._admission is not None and self._admission.is_allowed(self._task)

    @property
    def is_starting(self) -> bool:
        """Whether the permit is held for an attempt that has not begun."""
        return self._admission is not None and self._began_at is None

    def begin(self) -> bool:
        """See :class:`AttemptPermit`."""
        if self._admission is not None and self._admission.is_allowed(self._task):
            self._admission.starting -= 1
            self._began_at = time.monotonic()
        return self._began_at is not None

    def release(self) -> None:
        """Give the places and the tickets back. Further calls do nothing."""
        admission, self._admission = self._admission, None
        if admission is not None:
            for ticket in self.tickets:
                ticket.release()
            admission.release(self._task, self._given_at, self._began_at)
            if self.on_release is not None:
                self.on_release()
