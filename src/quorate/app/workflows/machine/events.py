"""The events that a run's state machine handles.

A *request* arrives in the key's turn, that is, with exclusive access to the run, and may be refused. A *happening*
reports a fact, and cannot be refused.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

import msgspec

from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.setbacks import AnySetback
from quorate.app.workflows.journal.commit import ReadRows, RunCommit
from quorate.app.workflows.journal.records import Parent, StartOptions
from quorate.app.workflows.replay.replay import Fault, Replay

__all__ = [
    "Abort",
    "Admit",
    "AttemptResult",
    "AttemptsEnded",
    "CancelRequest",
    "ChildEnded",
    "Close",
    "CloseOverdue",
    "Committed",
    "DeadlinePassed",
    "DelayEnded",
    "Detached",
    "EntryChanged",
    "Follow",
    "ItemsStored",
    "JournalRead",
    "KeptAttemptsFound",
    "Loaded",
    "PermitsChanged",
    "Remind",
    "Request",
    "Resume",
    "ReturnOutcome",
    "RunEvent",
    "SignalRequest",
    "Start",
    "Terminate",
    "Tick",
    "Turn",
]  # fmt: skip


class RunEvent(msgspec.Struct, eq=False, gc=False):
    """An input of a run's state machine."""


class Request(RunEvent):
    """An event that may be refused. Its commit becomes part of the call that delivered it.

    That call has exclusive access to the run, so nothing else changes the run's record in the meantime.
    """


# Requests


class Start(Request):
    """A call of ``start()`` or ``execute()``. ``input`` is encoded. A ``parent`` is subscribed to the outcome.

    ``digest`` is a hash of the input, and ``shape`` allows comparing the input after its type has changed. Both serve
    to check that a repeated start has the same input as the first start.
    """

    input: bytes
    digest: bytes
    shape: bytes
    headers: dict[str, str] | None
    options: StartOptions | None
    parent: Parent | None = None
    limit_token: str = ""
    """For a workflow with a limit: the token under which the run has got its permit already, if it has."""


class SignalRequest(Request):
    """A call of ``signal()``. With ``is_message``, it is a one-way message, so no error can reach its sender."""

    name: str
    value: bytes
    is_message: bool


class CancelRequest(Request):
    """A call of ``cancel()``, or the cancel of the ``execute()`` with which a parent has started the run."""

    is_from_parent: bool = False


class DeadlinePassed(Request):
    """The reminder of ``deadline=`` is due."""


class DelayEnded(Request):
    """The reminder of ``after=`` is due."""


class Admit(Request):
    """The run's limit has granted the permit that the run requested under ``token``."""

    token: str
    must_confirm: bool
    """Whether the run must send "confirm" when it begins, so that a rate limit can count the start."""
    limit: str = ""
    """The name of the limit that granted the permit, or empty if the message does not say."""
    input: JournalEntry | None = None
    """The run's input. Set only if the run has never begun, so that it can start without a replay."""


class Resume(Request):
    """A call of ``resume()``.

    ``position`` is the position of the first outcome to remove from the journal, or 0 to remove none. For a run that is
    waiting, ``position`` is nonzero only if this worker's code no longer matches the journal. ``deadline`` is in
    seconds from now. ``withdraws_cancel`` is set if the parent that has canceled the run was resumed.
    """

    from_step: int | None
    position: int
    deadline: float | None = None
    withdraws_cancel: bool = False


class Terminate(Request):
    """An operator ends the run without running any of its code."""


class Follow(Request):
    """A parent subscribes to this run's outcome. ``outcome`` is set if the run has already ended."""

    parent: Parent
    outcome: JournalEntry | None


class ReturnOutcome(Request):
    """A resumed parent asks again for the outcome of its child, but that child has been erased.

    The parent's request includes the ``outcome`` that it received earlier, and that copy is sent back as the answer.
    """

    parent: Parent
    outcome: JournalEntry


class ChildEnded(Request):
    """A child sends its outcome to this run, which has subscribed to it.

    ``incarnation`` is this run's incarnation when it subscribed; each ``restart()`` begins a new one. ``subscription``
    consists of the journal key of the subscribing call and a number. That number counts how often ``resume()`` had
    discarded starts of children before the call (``RunRecord.renewals``). If it is below ``forgotten_before``, a later
    ``resume()`` has discarded this subscription, and the outcome is dropped.
    """

    incarnation: str
    subscription: str
    outcome: JournalEntry
    forgotten_before: int = 0


class Remind(Request):
    """The run's reminder is due, its slot has a new owner, or a permit was granted while the run was not loaded."""

    rows: ReadRows
    is_store_failing: bool = False
    """Whether the store may be refusing writes, because an error has recently unloaded a run in this worker."""


# Happenings


class Tick(RunEvent):
    """The run's alarm is due, or the run has asked for this event with ``ScheduleTick``."""


class Turn(RunEvent):
    """The run now has the key's turn, the exclusive access that it requested with ``AskForTurn``.

    ``queued`` lists steps that wait for permits, so that the record can show them to operators.
    """

    rows: ReadRows
    queued: Sequence[JournalEntry] = ()


class Committed(RunEvent):
    """A commit is durable."""

    commit: RunCommit


class ItemsStored(RunEvent):
    """A ``StoreItems`` or ``RetractItems`` action has ended.

    If the run has emitted too many output items, ``excess`` is the source line of the first item over the limit.
    """

    action: object
    excess: str = ""


class Loaded(RunEvent):
    """The journal has been read, and a new execution of ``run()`` has replayed it."""

    action: object
    replay: Replay
    entries: dict[str, JournalEntry]


class JournalRead(RunEvent):
    """The journal has been read, so that ``resume()`` can plan its changes to it."""

    action: object
    entries: dict[str, JournalEntry]


class KeptAttemptsFound(RunEvent):
    """The run's former holder has kept the attempts with these journal entries, and no others. Each has a token."""

    action: object
    entries: dict[str, JournalEntry]


class AttemptResult:
    """How an attempt at a step has ended."""

    __slots__ = ("entry", "fault", "has_result", "is_inherited", "key", "setback")

    def __init__(
        self, key: str, entry: JournalEntry, has_result: bool, fault: Fault | None = None, is_inherited: bool = False,
        setback: AnySetback | None = None,
    ) -> None:  # fmt: skip
        self.key = key
        self.entry = entry
        self.has_result = has_result
        """Whether there is something to store: a ``setback``, or in ``entry`` an outcome or the time of a retry."""
        self.setback = setback
        """Set if the attempt has failed or was prevented. The machine decides what follows, and notes it in ``entry``.
        """
        self.fault = fault
        """If set, the reason why the run must become stuck."""
        self.is_inherited = is_inherited
        """Whether the step may have been running when a worker died."""


class EntryChanged(RunEvent):
    """An attempt has to store a mark in its journal entry before it goes on. Only the current attempt gets a commit."""

    key: str
    entry: JournalEntry


class AttemptsEnded(RunEvent):
    """One or more attempts have ended. Those that end in the same pass of the event loop share one event."""

    results: Sequence[AttemptResult]


class PermitsChanged(RunEvent):
    """The ``queued`` steps must wait for permits, and the ``granted`` ones may try to start again.

    ``expects_grant`` says that a waiting step may get its permit soon, so the run should stay loaded.
    """

    queued: list[str]
    granted: list[str]
    expects_grant: bool


class Close(RunEvent):
    """The run's key is being deactivated.

    ``executing`` has the journal keys of the steps whose methods are running in this worker. ``hands_over`` says that
    the slot is moving, and that its next owner is able to fetch the results of those steps from this worker.
    """

    executing: Container[str]
    hands_over: bool


class Detached(RunEvent):
    """The run is moving to another worker, and these attempts now continue in this worker without it.

    ``entries`` has their journal entries, by step key. The next owner finds each attempt through ``entry.runner``.
    """

    entries: dict[str, JournalEntry]


class CloseOverdue(RunEvent):
    """The deactivation has run out of time to wait for attempts."""


class Abort(RunEvent):
    """The run can write nothing more: a commit failed or may have failed, a read failed, or the slot was lost.

    ``is_retried`` says that the error occurred while a reminder was loading the run. That reminder will be retried.
    """

    error: BaseException | None
    is_retried: bool = False
