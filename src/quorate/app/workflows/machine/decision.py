"""What a run's state machine decides after an event: a commit, actions and resources. The driver carries it out."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Final

import msgspec

from quorate.app.core.records.runs import AttemptToken, Holder, JournalEntry
from quorate.app.stats.problems import FailingStep
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.journal.output_log import RunItem
from quorate.app.workflows.machine.events import AttemptResult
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
    "FindKeptAttempts",
    "ForgetAttempt",
    "Holdings",
    "KeepAttempts",
    "LoadReplay",
    "LogStuck",
    "ReadJournal",
    "ReleaseLogs",
    "RemoveStepRow",
    "RetractItems",
    "ScheduleTick",
    "StartAttempt",
    "StopAttempt",
    "StoreItems",
    "Unload",
    "Warn",
]  # fmt: skip


class Action(msgspec.Struct, eq=False, gc=False):
    """Something for the driver (``operations/driver.py``) to do at once.

    The machine starts an attempt, stores an output item or writes a log record of ``run()`` only after the outcomes
    that led to it are durable.
    """


class Holdings:
    """The resources that a run holds in its worker. The driver releases any that the run no longer holds.

    Reminders are not listed here, because they are in the store. Whenever the run's record is written, the reminders
    that depend on it are updated to match.
    """

    __slots__ = ("alarm", "failing_steps", "is_active", "is_busy", "permits")

    def __init__(
        self, is_active: bool, is_busy: bool, alarm: float, permits: Container[str] | None,
        failing_steps: Mapping[str, FailingStep] | None,
    ) -> None:  # fmt: skip
        self.is_active: Final = is_active
        """Whether the run's key must stay activated, that is, in the worker's memory."""
        self.is_busy: Final = is_busy
        """Whether the run has work to do. Tests and a stopping worker wait until no run is busy."""
        self.alarm: Final = alarm
        """The time at which the run needs a ``Tick``; infinity means never."""
        self.permits: Final = permits
        """The keys of the steps whose requests for a limit's permits stay open, even if ``is_active`` is false. The
        driver withdraws all other requests. None means that these keys have not changed."""
        self.failing_steps: Final = failing_steps
        """The run's steps that have failed and will be retried, by name. None means that they have not changed."""


class Decision:
    """The machine's output for one event. Actions that need ``commit`` to be durable come in a later decision."""

    __slots__ = ("actions", "commit", "holds")

    def __init__(self, commit: RunCommit | None, actions: list[Action], holds: Holdings) -> None:
        self.commit: Final = commit
        self.actions: Final = actions
        self.holds: Final = holds


# Actions that the driver answers with an event


class ScheduleTick(Action):
    """Send a ``Tick`` soon, from outside of any asyncio task."""


class AskForTurn(Action):
    """Ask for the key's turn, that is, for exclusive access to the run.

    The driver sends a ``Turn`` event once the earlier requests to the run have ended and been committed. The event
    carries the rows that ``wanted_rows()`` names.
    """


class LoadReplay(Action):
    """Read and replay the journal, with exclusive access to the run, and send ``Loaded``.

    This worker has already executed ``run()`` up to the journal position ``seen``, so logging is muted up to there.

    With ``is_in_request``, the replay happens inside the request that delivers the run's reminder. If ``run()`` crashes
    the worker, crash detection then attributes the crash to that reminder; see ``delivery/poison.py``.
    """

    seen: int = -1
    is_in_request: bool = False


class ReadJournal(Action):
    """Read the journal, so that ``resume()`` can plan its changes to it, and send ``JournalRead``."""


class StoreItems(Action):
    """Store the output items that ``run()`` itself has emitted, and send ``ItemsStored``."""

    items: list[RunItem]


class RetractItems(Action):
    """Tell readers to discard the output items that a ``resume()`` has made invalid, and send ``ItemsStored``.

    A step's items are retracted unless its key is in ``kept``. The items that ``run()`` itself emitted are retracted
    from the journal position ``position`` on.
    """

    position: int
    kept: Container[str]


class StartAttempt(Action):
    """Start an attempt, or send ``PermitsChanged`` if the step has to wait for a permit.

    ``entry`` records the earlier attempts. If it already holds an outcome from before a ``resume()``, the attempt
    returns that outcome without executing the step. ``is_inherited`` says that the step may have been running when a
    worker died.
    """

    step: Step
    replay: Replay
    entry: JournalEntry | None
    is_inherited: bool


class CollectAttempt(Action):
    """Wait for the result of an attempt that is still running in a former owner of the run.

    With ``is_abandoned``, ``run()`` no longer awaits the step, so the attempt is canceled. ``time_limit`` bounds the
    wait for a frozen worker, in seconds.
    """

    key: str
    entry: JournalEntry
    is_abandoned: bool
    time_limit: float = math.inf


class FindKeptAttempts(Action):
    """Ask the run's former holder which attempts it has kept, and send ``KeptAttemptsFound``.

    ``entries`` is the journal. ``time_limit`` is the shortest of the open steps, in seconds. If the holder is frozen
    for that long, the ``longer_steps`` are presumed to be kept, so that each is waited for within its own limit.
    """

    holder: Holder
    time_limit: float
    entries: Mapping[str, JournalEntry]
    longer_steps: Mapping[str, JournalEntry]


class Detach(Action):
    """Let the executing attempts continue in this worker while the run moves to another, and send ``Detached``.

    Does nothing unless the slot is moving and the next owner is able to fetch the results from this worker.
    """


# Other actions


class AbandonAttempt(Action):
    """Cancel an attempt, because ``run()`` no longer awaits its step. The step still gets an outcome."""

    key: str


class StopAttempt(Action):
    """Interrupt an attempt whose result is no longer needed. An attempt in another worker keeps running."""

    key: str


class KeepAttempts(Action):
    """Keep the attempts that have begun in this worker, and these ``results``, although the run is unloaded.

    Does nothing unless they have begun under a holder.
    """

    results: list[AttemptResult]


class DropAttempts(Action):
    """Stop all attempts, and send no ``AttemptsEnded`` event for them."""


class ForgetAttempt(Action):
    """Tell a former owner of the run, which went on executing an attempt, that the result is no longer needed."""

    runner: AttemptToken


class RemoveStepRow(Action):
    """Delete a transactional step's row from the SQL table ``quorate_marks``. Its result is now in the journal."""

    database: str
    step_id: str


class Unload(Action):
    """End the asyncio tasks of ``run()`` as soon as no attempt uses the workflow's instance."""

    replay: Replay


class ReleaseLogs(Action):
    """Write the log records that were held back because ``run()`` had received an outcome that was not durable yet."""

    lines: list[Callable[[], object]]


class DeliverReminder(Action):
    """Deliver the run's stored reminder, which loads the run again so that it can do its remaining work.

    ``error`` is the error that unloaded the run, if any. If the error may persist, the driver delays the delivery.
    """

    error: BaseException | None


class LogStuck(Action):
    """Log why the run is stuck: as an error if that ``is_new``, and otherwise as a warning."""

    fault: Fault
    is_new: bool


class Warn(Action):
    """Log a warning about a flaw in the workflow's code that does not stop the run, once for each source line."""

    flaw: Fault


class CountEnd(Action):
    """Count a run whose ``run()`` has returned or raised, for the worker's health report.

    ``failure`` is the message of the error with which the run failed. It is empty if the run did not fail, or failed
    with an exception that is declared with ``@app.error``.
    """

    failure: str


class CountDropped(Action):
    """Count a signal that was dropped. It came as a one-way message, so no error can be returned to its sender."""

    reason: str
