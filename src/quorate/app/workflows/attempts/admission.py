"""What the run of a task needs from the queues and pools of its worker. The package ``tasks/`` implements it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec

from quorate.app.calling.arrival import RunWaitResult
from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.limits.client import Ticket
from quorate.app.runtime.activation import Activation

__all__ = ["AttemptPermit", "Lease", "PermitSource", "StepPool"]


class AttemptPermit(Protocol):
    """Room in this worker for one attempt at a task. ``tickets`` has the permit of the task's ``limit=``, if any."""

    tickets: Sequence[Ticket]

    @property
    def is_valid(self) -> bool:
        """Whether the attempt may still begin. The task may have been paused since the permit was given."""

    def begin(self) -> bool:
        """Note that the attempt begins now, and return True, unless the permit is no longer valid."""

    def release(self) -> None:
        """Give the room and the tickets back. Further calls do nothing."""


class StepPool(Protocol):
    """Threads or child processes. An attempt reserves one before its timeout begins, or gets an Obstacle."""

    async def acquire(self, step: str) -> None: ...
    def release(self) -> None: ...


class StartWaiter(Protocol):
    """Waits for the starts of enqueued tasks."""

    async def wait(
        self, task: str, key: bytes, has_run: Callable[[], bool], seconds: float, revision: int | None
    ) -> RunWaitResult:
        """Wait until a key has a run, or no earlier enqueued row can start it; see ``tasks/intake/pending.py``."""


class PermitSource(Protocol):
    """The queues of one worker."""

    pending: StartWaiter

    def is_room_in_doubt(self) -> bool:
        """Return whether a start has to await :meth:`check_room`."""

    async def check_room(self, *, is_relayed: bool) -> bool:
        """Raise LimitExceeded if the store is too full for a new task, and else return whether it may use the reserve.

        ``is_relayed`` says that the start is a message, which the app has accepted earlier.
        """

    def admit_new(self, task: str) -> AttemptPermit | None:
        """Return a permit for a new run, if this worker has room and knows of no task that has to go first."""

    def admit_relayed(
        self, task: str, priority: int, group: str, due: float, activation: Activation
    ) -> Awaitable[AttemptPermit | None] | None:
        """Return a short wait for the permit of a start from a row, or None if such starts do not wait for room."""

    def hurry(self, task: str) -> None:
        """Let the enqueued rows of a task become runs without waiting for room, because a request has found no run."""

    def adopt(self, token: str) -> AttemptPermit | None:
        """Return the permit with which this worker has asked for a run that it owns, unless it has given up."""

    def explain_wait(self, task: str) -> str:
        """Return why no worker takes a task even if it has room, or an empty string."""


class Lease(msgspec.Struct, array_like=True):
    """What another worker needs to make an attempt at a task. The run's owner sends it once the token is stored."""

    record: RunRecord
    input: JournalEntry
    entry: JournalEntry
    value_max: int
