"""The interface of a workload: what its users do, what they read back at the end, and how its operations are checked.

A :class:`User` is one client with its own random generator. Everything that it does to the cluster goes through
:meth:`User.attempt`, which records the operation and its outcome.
"""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from quorate.errors import NodeFailed, NotHappened, QuorateError, SessionLost
from quorate.testing.torture.record import Record, RecordedOperation

__all__ = ["Attempt", "Problem", "Settings", "User", "Workload", "outcome_of"]


@dataclass(frozen=True)
class Settings:
    """What all workloads of a run share."""

    seed: int
    stale_reads: bool = False
    """Read old values on purpose, to show that the check finds them."""
    url: str = ""
    """The address of the cluster."""
    ledger: str = ""
    """The path of the workers' database, if there are workers."""


@dataclass(frozen=True)
class Problem:
    """A rule that the record breaks, and the operations that show it."""

    rule: str
    detail: str


@dataclass(frozen=True)
class Attempt[T]:
    """The outcome of an operation. True if it was acknowledged."""

    outcome: str
    value: T | None = None

    def __bool__(self) -> bool:
        return self.outcome == "ok"


def outcome_of(error: QuorateError) -> str:
    """Return what an error says about the operation: ``fail`` if it certainly did not happen, else ``unknown``."""
    if isinstance(error, (SessionLost, NodeFailed)):
        return outcome_of(error.outcome) if error.outcome is not None else "unknown"
    return "fail" if isinstance(error, NotHappened) else "unknown"


class User:
    """One user of the cluster, who does one thing at a time. ``client`` is a :class:`quorate.Client`."""

    def __init__(self, name: str, client: Any, record: Record, seed: int, pinned: Any = None) -> None:
        self.name = name
        self.client = client
        self.pinned = pinned
        """A client of a single node, for stale reads; else None."""
        self.record = record
        self.random = random.Random(f"{seed}/{name}")

    def wait(self, seconds: float) -> None:
        """Do nothing for a short time. The end of the run waits for it."""
        if seconds:
            time.sleep(seconds)

    def attempt[T](
        self,
        workload: str,
        key: str,
        kind: str,
        argument: Any,
        operation: Callable[[], T],
        *,
        result: Callable[[T], Any] = lambda value: value,
        read: bool = False,
    ) -> Attempt[T]:
        """Call ``operation`` and record it. ``result`` turns the returned value into the one that is recorded.

        A ``read`` that fails has the outcome ``fail`` after any error, because it changes nothing.
        """
        number = self.record.invoke(self.name, workload, key, kind, argument)
        try:
            value = operation()
        except QuorateError as error:
            outcome = "fail" if read else outcome_of(error)
            self.record.reply(number, outcome, error=f"{type(error).__name__}: {error}")
            return Attempt(outcome)
        self.record.reply(number, "ok", result(value))
        return Attempt("ok", value)


class Workload(ABC):
    """One kind of use of the cluster. All its users share one instance, each in a thread of its own."""

    name: ClassVar[str]
    claim: ClassVar[str]
    """What the check proves, for the report."""
    users: ClassVar[int] = 3
    pause: ClassVar[float] = 0.02
    """Mean seconds between two turns of a user."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    @abstractmethod
    def act(self, user: User) -> None:
        """Do one operation, or a few that belong together."""

    def finish(self, user: User) -> None:  # noqa: B027
        """Read back what was written. Called once, after the users have stopped and the cluster has recovered."""

    @classmethod
    @abstractmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Check the operations of this workload."""
