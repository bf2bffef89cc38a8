"""All that can happen to a run. A *request* arrives in the key's turn, and may be refused. A *happening* is a fact."""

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
    """An event in the key's turn. Its commit is a part of the call that has brought it."""


# Requests


class Start(Request):
    """``start()`` or ``execute()``. ``input`` is encoded, and ``parent`` is the run that starts this one."""

    input: bytes
    digest: bytes
    shape: bytes
    headers: dict[str, str] | None
    options: StartOptions | None
    parent: Parent | None = None


class SignalRequest(Request):
    """``signal()``. The sender of a message cannot be told of a refusal."""

    name: str
    value: bytes
    is_message: bool


class CancelRequest(Request):
    """``cancel()``."""


class DeadlinePassed(Request):
    """The reminder of ``deadline=`` is due."""


class DelayEnded(Request):
    """The reminder of ``after=`` is due."""


class Admit(Request):
    """The run's limit has granted the request with this token."""

    token: str
    must_confirm: bool
    limit: str = ""
    """The sender, if it names itself."""
    input: JournalEntry | None = None
    """Given if the run has never begun, so that it has no journal to replay."""


class Resume(Request):
    """``resume()``. ``position`` is the first one to forget, or 0 if there is nothing to repair.

    A run that waits has one only if this worker's code does not match its journal. ``deadline`` is in seconds from now.
    """

    from_step: int | None
    position: int
    deadline: float | None = None


class Terminate(Request):
    """An operator ends the run, without any of its code."""


class Follow(Request):
    """Another run asks for the outcome, which is in the event if the run has ended."""

    parent: Parent
    outcome: JournalEntry | None


class ReturnOutcome(Request):
    """A parent asks for a run with this id that is gone, and gets back its own copy of the outcome."""

    parent: Parent
    outcome: JournalEntry


class ChildEnded(Request):
    """A child sends its outcome to the ``subscription`` of an ``incarnation``.

    ``forgotten_before``: a repair has forgotten the subscriptions of that call with fewer renewals than this.
    """

    incarnation: str
    subscription: str
    outcome: JournalEntry
    forgotten_before: int = 0


class Remind(Request):
    """The run's reminder is due, its slot has a new owner, or a permit has come for a run that is not loaded."""

    rows: ReadRows
    is_store_failing: bool = False


# Happenings


class Tick(RunEvent):
    """The run's alarm is due, or it has asked to look again."""


class Turn(RunEvent):
    """The run has the key's turn, as it has asked. ``queued`` shows operators the steps that wait for permits."""

    rows: ReadRows
    queued: Sequence[JournalEntry] = ()


class Committed(RunEvent):
    """A commit is durable."""

    commit: RunCommit


class ItemsStored(RunEvent):
    """An action on the items of outputs has ended. ``excess`` is the line of the first item that was one too many."""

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
        """Why the run has to be stuck."""
        self.is_inherited = is_inherited
        """Whether the step may have been running when a worker died."""


class AttemptsEnded(RunEvent):
    """Attempts have ended in one pass of the event loop."""

    results: Sequence[AttemptResult]


class PermitsChanged(RunEvent):
    """Steps have to wait for their permits, or may ask again. With ``expects_grant``, a permit may come soon."""

    queued: list[str]
    granted: list[str]
    expects_grant: bool


class Close(RunEvent):
    """The key is being deactivated. ``executing`` has the steps whose own code is running in this worker.

    With ``hands_over``, the slot is moving, and its next owner would wait for those.
    """

    executing: Container[str]
    hands_over: bool


class Detached(RunEvent):
    """Attempts go on without the run. Their entries have the tokens by which the next owner finds them."""

    entries: dict[str, JournalEntry]


class CloseOverdue(RunEvent):
    """The deactivation does not wait for attempts any longer."""


class Abort(RunEvent):
    """Nothing more can be written: a commit was refused or is in doubt, a read has failed, or the slot is gone.

    ``is_retried`` says that the reminder which was loading the run will be delivered again.
    """

    error: BaseException | None
    is_retried: bool = False
