"""The machine's output for an event: a commit, actions and holdings. The shell carries them out unchanged."""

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
    """Something for the shell to do at once.

    An action that starts an attempt, stores an item or writes a log record depends only on durable outcomes.
    """


class Holdings:
    """The resources that a run holds in its worker. The shell releases those that the run no longer holds.

    Reminders are not listed here, because they are stored. They are derived from the record in the same way.
    """

    __slots__ = ("alarm", "is_active", "is_busy", "permits", "problems")

    def __init__(
        self, is_active: bool, is_busy: bool, alarm: float, permits: Container[str] | None,
        problems: Mapping[str, FailingStep] | None,
    ) -> None:  # fmt: skip
        self.is_active: Final = is_active
        """Whether the run keeps its key in memory."""
        self.is_busy: Final = is_busy
        """Whether the run has work to do. Tests and a stopping worker wait until no run is busy."""
        self.alarm: Final = alarm
        """The time at which the run needs a ``Tick``; infinity means never."""
        self.permits: Final = permits
        """The keys of the steps that may keep waiting for permits, even if the run is inactive. None: no change."""
        self.problems: Final = problems
        """The run's failing steps, by name. None: no change."""


class Decision:
    """The machine's output for one event. Effects that depend on ``commit`` follow after its ``Committed`` event."""

    __slots__ = ("actions", "commit", "holds")

    def __init__(self, commit: RunCommit | None, actions: list[Action], holds: Holdings) -> None:
        self.commit: Final = commit
        self.actions: Final = actions
        self.holds: Final = holds


# Actions that the shell answers with an event


class ScheduleTick(Action):
    """Send a ``Tick`` soon, from outside of any task."""


class AskForTurn(Action):
    """Send a ``Turn`` event once no request is running or uncommitted. It carries the rows of ``wanted_rows()``."""


class LoadCode(Action):
    """Read and replay the journal in a turn of the key, and send ``Loaded``. Logging is muted up to position ``seen``.

    With ``is_in_request``, use the turn of the reminder that is being delivered. If the code kills the worker, that
    reminder's trial then detects it.
    """

    seen: int = -1
    is_in_request: bool = False


class ReadJournal(Action):
    """Read the journal for a repair, and send ``JournalRead``."""


class StoreItems(Action):
    """Store the items that ``run`` has emitted, and send ``ItemsStored``."""

    items: list[RunItem]


class RetractItems(Action):
    """Retract the items of steps not in ``kept``, and those of ``run`` from ``position`` on. Send ``ItemsStored``."""

    position: int
    kept: Container[str]


class StartAttempt(Action):
    """Start an attempt, or send ``PermitsChanged`` if the step has to wait for a permit.

    ``entry`` records the earlier attempts. If it already has an outcome, kept by a repair, the attempt runs no code.
    """

    step: Step
    code: Replay
    entry: JournalEntry | None
    is_inherited: bool


class CollectAttempt(Action):
    """Wait for the result of an attempt that is still running in a former owner of the run."""

    key: str
    entry: JournalEntry
    is_abandoned: bool


class Detach(Action):
    """Let the executing attempts continue here while the run moves, and send ``Detached``.

    Does nothing unless the next owner would wait for their results.
    """


# Other actions


class AbandonAttempt(Action):
    """Cancel an attempt, because the code no longer awaits its step. The step still gets an outcome."""

    key: str


class StopAttempt(Action):
    """Interrupt an attempt whose result is no longer needed. An attempt in another worker keeps running."""

    key: str


class DropAttempts(Action):
    """Stop all attempts, and send no event for them."""


class ForgetAttempt(Action):
    """Tell the worker of a detached attempt that its result is not needed any more."""

    runner: AttemptToken


class RemoveMark(Action):
    """Remove a transactional step's mark from a database, because the result in that mark is now in the journal."""

    database: str
    step_id: str


class Unload(Action):
    """End the code's tasks as soon as no attempt uses the workflow's instance."""

    code: Replay


class ReleaseLogs(Action):
    """Write the log records that were held back until the outcome before them became durable."""

    lines: list[Callable[[], object]]


class DeliverReminder(Action):
    """Have the run's reminder delivered, so that the run is loaded for its remaining work. Back off after ``error``."""

    error: BaseException | None


class LogStuck(Action):
    """Log why the run is stuck."""

    fault: Fault


class Warn(Action):
    """Log a harmless mistake, once for each source line."""

    mistake: Fault


class CountEnd(Action):
    """Count a run that its own code has ended, for the worker's health.

    ``failure`` is the message of the undeclared error that ended the run, or empty.
    """

    failure: str


class CountDropped(Action):
    """Count a signal that was dropped. It arrived as a message, so its sender cannot be sent an error."""

    reason: str
