"""The events that the machine handles.

A *request* arrives in the key's turn, and may be refused. A *happening* reports a fact, and cannot be refused.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

import msgspec

from quorate.app.core.records.runs import JournalEntry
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
    "Follow",
    "ItemsStored",
    "JournalRead",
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
    """An input of the machine."""


class Request(RunEvent):
    """An event that is decided in the key's turn. Its commit becomes part of the call that delivered it."""


# Requests


class Start(Request):
    """A call of ``start()`` or ``execute()``. ``input`` is encoded, and ``parent`` is the run that made the call."""

    input: bytes
    digest: bytes
    shape: bytes
    headers: dict[str, str] | None
    options: StartOptions | None
    parent: Parent | None = None


class SignalRequest(Request):
    """A call of ``signal()``. With ``is_message``, it came from an outbox, and its sender cannot be sent an error."""

    name: str
    value: bytes
    is_message: bool


class CancelRequest(Request):
    """A call of ``cancel()``."""


class DeadlinePassed(Request):
    """The reminder of ``deadline=`` is due."""


class DelayEnded(Request):
    """The reminder of ``after=`` is due."""


class Admit(Request):
    """The run's limit has granted the permit that the run requested under ``token``."""

    token: str
    must_confirm: bool
    limit: str = ""
    """The name of the limit, if the message includes its sender."""
    input: JournalEntry | None = None
    """The run's input. Set only if the run has never begun, so that it can start without a replay."""


class Resume(Request):
    """A call of ``resume()``. ``position`` is the first position to forget, or 0 if there is nothing to repair.

    For a waiting run, ``position`` is set only if this worker's code does not match the journal. ``deadline`` is in
    seconds from now.
    """

    from_step: int | None
    position: int
    deadline: float | None = None


class Terminate(Request):
    """An operator ends the run without running any of its code."""


class Follow(Request):
    """A parent subscribes to this run's outcome. ``outcome`` is set if the run has already ended."""

    parent: Parent
    outcome: JournalEntry | None


class ReturnOutcome(Request):
    """A parent asks for the outcome of an erased run that had this id. It is sent back its own copy, ``outcome``."""

    parent: Parent
    outcome: JournalEntry


class ChildEnded(Request):
    """A child sends its outcome to a ``subscription`` that this run made in ``incarnation``.

    If the subscription has fewer renewals than ``forgotten_before``, a repair has forgotten it, and the outcome is
    dropped.
    """

    incarnation: str
    subscription: str
    outcome: JournalEntry
    forgotten_before: int = 0


class Remind(Request):
    """The run's reminder is due, its slot has a new owner, or a permit was granted while the run was not loaded."""

    rows: ReadRows
    is_store_failing: bool = False


# Happenings


class Tick(RunEvent):
    """The run's alarm is due, or the run has asked for this event with ``ScheduleTick``."""


class Turn(RunEvent):
    """The run now has the key's turn that it asked for.

    ``queued`` lists steps that wait for permits, so that the record can show them to operators.
    """

    rows: ReadRows
    queued: Sequence[JournalEntry] = ()


class Committed(RunEvent):
    """A commit is durable."""

    commit: RunCommit


class ItemsStored(RunEvent):
    """A ``StoreItems`` or ``RetractItems`` has ended.

    ``excess`` is the source line of the first item over the limit.
    """

    action: object
    excess: str = ""


class Loaded(RunEvent):
    """The journal has been read, and ``code`` has replayed it."""

    action: object
    code: Replay
    entries: dict[str, JournalEntry]


class JournalRead(RunEvent):
    """The journal has been read for a repair."""

    action: object
    entries: dict[str, JournalEntry]


class AttemptResult:
    """How an attempt has ended. With ``has_result``, its entry has an outcome or the time of the next attempt."""

    __slots__ = ("entry", "fault", "has_result", "is_inherited", "key")

    def __init__(
        self, key: str, entry: JournalEntry, has_result: bool, fault: Fault | None = None, is_inherited: bool = False
    ) -> None:
        self.key = key
        self.entry = entry
        self.has_result = has_result
        self.fault = fault
        """If set, the reason why the run must become stuck."""
        self.is_inherited = is_inherited
        """Whether the step may have been running when a worker died."""


class AttemptsEnded(RunEvent):
    """Attempts have ended in one pass of the event loop."""

    results: Sequence[AttemptResult]


class PermitsChanged(RunEvent):
    """The ``queued`` steps must wait for permits, and the ``granted`` ones may try to start again.

    ``expects_grant`` says that another permit may be granted soon.
    """

    queued: list[str]
    granted: list[str]
    expects_grant: bool


class Close(RunEvent):
    """The key is being deactivated. ``executing`` has the keys of the steps whose code is running in this worker.

    ``hands_over`` says that the slot is moving, and that its next owner would wait for the results of those steps.
    """

    executing: Container[str]
    hands_over: bool


class Detached(RunEvent):
    """Attempts now continue here without their run.

    Their entries hold the tokens by which the next owner finds them.
    """

    entries: dict[str, JournalEntry]


class CloseOverdue(RunEvent):
    """The deactivation has run out of time to wait for attempts."""


class Abort(RunEvent):
    """The run can write nothing more: a commit was refused or is in doubt, a read failed, or the slot was lost.

    ``is_retried`` says that the reminder that was loading the run will be delivered again.
    """

    error: BaseException | None
    is_retried: bool = False
