"""What the machine answers to an event. The shell performs it as it is."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Final

import msgspec

from quorate.app.core.records.runs import AttemptToken, JournalEntry
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.journal.output_log import RunItem
from quorate.app.workflows.replay.replay import Fault, Replay, Step

__all__ = [
    "AbandonAttempt",
    "Action",
    "AskForTurn",
    "CollectAttempt",
    "CountDropped",
    "CountEnd",
    "Decision",
    "DeliverReminder",
    "Detach",
    "DropAttempts",
    "ForgetAttempt",
    "Holdings",
    "LoadCode",
    "LogStuck",
    "ReadJournal",
    "ReleaseLogs",
    "RemoveMark",
    "RetractItems",
    "ScheduleTick",
    "StartAttempt",
    "StopAttempt",
    "StoreItems",
    "Unload",
    "Warn",
]  # fmt: skip


class Action(msgspec.Struct, eq=False, gc=False):
    """Something for the shell to do at once. No attempt, item or line of a log follows from what is not durable."""


class Holdings:
    """What a run holds. The shell releases whatever it has held before, and does not hold now.

    Its reminders are not here, because they are stored: they follow from its record in the same way.
    """

    __slots__ = ("alarm", "is_active", "is_busy", "permits", "problems")

    def __init__(
        self, is_active: bool, is_busy: bool, alarm: float, permits: Container[str] | None,
        problems: Mapping[str, FailingStep] | None,
    ) -> None:  # fmt: skip
        self.is_active: Final = is_active
        """Whether it keeps its key in memory."""
        self.is_busy: Final = is_busy
        """Whether it has work to do, for which a test or a stopping worker waits."""
        self.alarm: Final = alarm
        """When it needs a ``Tick``; infinite for never."""
        self.permits: Final = permits
        """The steps that may wait for permits, also while it is not active. None leaves them as they are."""
        self.problems: Final = problems
        """Its steps that fail, by name. None leaves them as they are."""


class Decision:
    """The answer to one event. What follows from ``commit`` is in the answer to its ``Committed``."""

    __slots__ = ("actions", "commit", "holds")

    def __init__(self, commit: RunCommit | None, actions: list[Action], holds: Holdings) -> None:
        self.commit: Final = commit
        self.actions: Final = actions
        self.holds: Final = holds


# Actions that are answered by an event


class ScheduleTick(Action):
    """Send a ``Tick`` soon, from outside of any task."""


class AskForTurn(Action):
    """Send a ``Turn`` when no request is running or uncommitted, with the rows that the run wants then."""


class LoadCode(Action):
    """Read and replay the journal in a turn, and send ``Loaded``. The code is silent up to the position ``seen``.

    ``is_in_request``: use the turn of the running reminder, whose trial covers code that kills the worker.
    """

    seen: int = -1
    is_in_request: bool = False


class ReadJournal(Action):
    """Send ``JournalRead``."""


class StoreItems(Action):
    """Store what ``run`` has emitted, and send ``ItemsStored``."""

    items: list[RunItem]


class RetractItems(Action):
    """Retract the items of steps that are not ``kept``, and of ``run`` from a position on. Send ``ItemsStored``."""

    position: int
    kept: Container[str]


class StartAttempt(Action):
    """Make an attempt, or send ``PermitsChanged`` if the step has to wait. ``entry`` is that of earlier attempts.

    If that has an outcome already, which a repair has kept, the attempt runs no code.
    """

    step: Step
    code: Replay
    entry: JournalEntry | None
    is_inherited: bool


class CollectAttempt(Action):
    """Wait for an attempt that goes on in a former owner of the run."""

    key: str
    entry: JournalEntry
    is_abandoned: bool


class Detach(Action):
    """Let the steps that are executing go on without the run, if its next owner would wait. Send ``Detached``."""


# Other actions


class AbandonAttempt(Action):
    """Cancel an attempt, because the code has given its step up. It still gets an outcome."""

    key: str


class StopAttempt(Action):
    """Interrupt an attempt, which then needs no result. One in another worker goes on."""

    key: str


class DropAttempts(Action):
    """Stop all attempts, and send no event for them."""


class ForgetAttempt(Action):
    """Tell the worker of a detached attempt that its result is not needed any more."""

    runner: AttemptToken


class RemoveMark(Action):
    """Remove the mark of a step from a database, because the result that it has is in the journal now."""

    database: str
    step_id: str


class Unload(Action):
    """End the tasks of the code, as soon as no attempt uses its instance."""

    code: Replay


class ReleaseLogs(Action):
    """Write the lines that the code has logged behind an outcome which was not durable yet."""

    lines: list[Callable[[], object]]


class DeliverReminder(Action):
    """Have the run's reminder delivered, because work is left. After an ``error``, pause first."""

    error: BaseException | None


class LogStuck(Action):
    """Log why the run is stuck."""

    fault: Fault


class Warn(Action):
    """Log a mistake that does no harm, once for its line."""

    mistake: Fault


class CountEnd(Action):
    """Count a run that its own code has ended, for the worker's health. ``failure`` is an undeclared error."""

    failure: str


class CountDropped(Action):
    """Count a signal that is dropped, because its sender cannot be told."""

    reason: str
