"""What workers and dispatchers send each other. None of it is stored. This module does no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

import msgspec

__all__ = ["OFFERS", "Nudge", "Offers", "Poll", "QueueRequest", "Room", "TaskRow"]

OFFERS: Final = "offers"
"""The bound in a :class:`Room` that each offer counts against."""


class TaskRow(NamedTuple):
    """A row of ``workflows/journal/backlog.py``, with the id of its run as ``key``."""

    task: str
    name: bytes
    key: bytes

    @property
    def position(self) -> bytes:
        """The row's position in the index of its task."""
        return self.name + self.key


class Room(msgspec.Struct, array_like=True):
    """What a worker can take. ``free`` has the unused places of each bound, and ``needs`` the bounds of each task.

    A task that is missing from ``needs`` may be offered, and the worker gives it back if it has no room.
    """

    free: dict[str, int]
    needs: dict[str, tuple[str, ...]] = {}

    def fits(self, task: str) -> bool:
        """Return whether there is room for an attempt at a task."""
        return all(self.free[bound] > 0 for bound in (OFFERS, *self.needs.get(task, ())))

    def occupy(self, task: str) -> None:
        """Count an attempt at a task."""
        for bound in (OFFERS, *self.needs.get(task, ())):
            self.free[bound] -= 1


class Poll(msgspec.Struct, tag=True):
    """A worker's report to the dispatcher of a queue, which answers at once with :class:`Offers`.

    A worker has one poll under way for each queue. ``number`` rises, so the dispatcher can ignore a late one.
    """

    queue: str
    session: int
    number: int
    room: Room
    held: list[TaskRow]
    """The offers that the worker is still trying to take. Any other offer to it is withdrawn."""
    added: list[TaskRow]
    """The rows that the worker has written as an owner, or may have written."""
    removed: list[TaskRow]
    """The rows that it knows to be gone."""
    stale: list[str]
    """The tasks that may have rows about which the dispatcher was not told."""


class Offers(msgspec.Struct, array_like=True):
    """The tasks that a worker should take, in order. An offer grants nothing: the run's owner decides."""

    rows: list[TaskRow]
    gone: list[TaskRow]
    """The earlier offers whose tasks have left the backlog."""
    waiting: list[str]
    """The tasks that the worker would get if it had room. It polls again when it has."""


class Nudge(msgspec.Struct, tag=True):
    """Asks a worker to poll, because the last :class:`Offers` that it got are out of date."""

    queue: str
    waiting: list[str]
    hurried: str = ""
    """A task whose starts the worker must not hold; see ``held_starts.py``."""


QueueRequest: TypeAlias = Poll | Nudge
