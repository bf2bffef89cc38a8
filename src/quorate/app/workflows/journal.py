"""The stored form of a run: a record, which is the value of its key, and entries in its head and in three maps. Pure.

docs/internals/state.md describes the format. Times are in seconds since 1970.
"""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.state.runs import RunHead
from quorate.app.values.exceptions import Exceptions, members_of
from quorate.errors import CallFailed, Canceled, InvalidArgument, StepFailed, WaitTimeout

__all__ = [
    "CHILD",
    "END",
    "INPUT",
    "KEPT",
    "SCHEMA",
    "STEPS_MAX",
    "VERSION",
    "AttemptFailure",
    "AttemptToken",
    "Error",
    "Journal",
    "JournalEntry",
    "Kind",
    "Parent",
    "PatchMark",
    "Repair",
    "RunRecord",
    "StartOptions",
    "Status",
    "WorkflowStatus",
    "describe_queue",
    "shorten",
    "to_datetime",
]  # fmt: skip

SCHEMA: Final = 1
"""Of the record as the value of a key. Callers of every release can read it."""
VERSION: Final = 2
"""Of the journals of a finalized app. In version 1, each entry has a row, and a run has two reminders."""
STEPS_MAX: Final = 10_000
TEXT_MAX: Final = 2000

INPUT: Final = "input"
END: Final = "end"
CHILD: Final = "child/"
KEPT: Final = "kept/"
"""Names in the journal besides those of steps. The last two are prefixes: for the outcomes that children have sent, and
for the starts of children that a repair has forgotten."""

_QUEUED: Final = ("admission to the limit", "its start at")
"""What a queued run waits for. The name of no step or wait begins like this."""

Status: TypeAlias = Literal["queued", "running", "stuck", "completed", "failed", "canceled"]
Kind: TypeAlias = Literal["input", "step", "call", "read", "sleep", "signal", "child", "cancel", "end"]


def shorten(text: str) -> str:
    """Return the beginning of an error's text, in a form that UTF-8 can encode."""
    text = text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 1]}…"
    return text.encode(errors="backslashreplace").decode()


def to_datetime(seconds: float) -> datetime:
    """Return a stored time in UTC."""
    return datetime.fromtimestamp(seconds, timezone.utc)


class Error(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error that is raised in ``run`` or by ``result()``. ``type`` and ``text`` are those of the first exception."""

    kind: Literal["declared", "StepFailed", "WaitTimeout", "Canceled"]
    message: str
    type: str = ""
    text: str = ""
    declared: bytes = b""
    position: int = 0
    """Of the outcome that a StepFailed comes from."""

    @classmethod
    def of(cls, error: BaseException, exceptions: Exceptions) -> Error | None:
        """Return the stored form of an exception that may end a run, or None for a bug."""
        if isinstance(error, StepFailed):
            return cls("StepFailed", shorten(str(error)), error.type, shorten(error.text), position=error._position)
        if isinstance(error, (WaitTimeout, Canceled)):
            return cls("Canceled" if isinstance(error, Canceled) else "WaitTimeout", shorten(str(error)))
        if declared := exceptions.encode(error):
            name, text = type(error).__name__, shorten(exceptions.text_of(error))
            return cls("declared", f"{name}: {text}", name, text, declared)
        members = members_of(error)
        errors = [one for member in members if (one := cls.of(member, exceptions)) is not None]
        if not errors or len(errors) < len(members):
            return None
        earliest = min((one.position for one in errors if one.position), default=0)  # a repair begins there
        return msgspec.structs.replace(errors[0], position=earliest) if errors[0].position else errors[0]

    def restore(self, exceptions: Exceptions) -> Exception:
        """Return the exception. A declared one whose class this process does not know becomes CallFailed."""
        if self.kind == "StepFailed":
            failed = StepFailed(self.message, type=self.type, text=self.text)
            failed._position = self.position
            return failed
        if self.kind != "declared":
            return Canceled(self.message) if self.kind == "Canceled" else WaitTimeout(self.message)
        failure = CallFailed(self.message, type=self.type, text=self.text)
        failure._declared = self.declared
        return exceptions.restore(failure) or failure


class AttemptFailure(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that has failed or was prevented."""

    started: float
    ended: float
    text: str


class AttemptToken(msgspec.Struct, frozen=True, array_like=True):
    """The worker that runs an attempt, its session, and the token under which it keeps the outcome."""

    worker: str
    session: int
    token: str


class JournalEntry(msgspec.Struct, omit_defaults=True, gc=False):
    """A step. It has an outcome, which is ``value`` or ``error``, if it has a ``position``."""

    kind: Kind
    name: str
    started: float
    """The start of its last attempt, or of the wait."""
    line: str = ""
    digest: bytes = b""
    arguments: bytes = b""
    """Stored only for display to operators; empty if the arguments are long."""
    is_compensation: bool = False
    position: int = 0
    shares_commit: bool = False
    """Whether this outcome was committed together with the previous one, which the code had therefore not seen."""
    ended: float | None = None
    value: bytes = b""
    error: Error | None = None
    attempts: int = 0
    """The number of attempts, excluding prevented ones."""
    prevented: int = 0
    failures: tuple[AttemptFailure, ...] = ()
    """The most recent failures."""
    until: float | None = None
    """The time of the next attempt, or the end of the wait."""
    epoch: int = 0
    is_alone: bool = False
    level: int = 0
    rounds: int = 0
    cause: int = 0
    """The mark of a trial; see ``TrialMark`` in ``delivery/poison.py``."""
    shape: bytes = b""
    """What it takes to compare the arguments after their types have changed; see :meth:`Program.difference`."""
    generation: int = 0
    """The ``generation`` of the run when the step got its id."""
    runner: AttemptToken | None = None
    """Where an attempt goes on that began under a former owner of the run."""
    cancels_tasks: bool = False
    """Whether a cancel reaches every task as ``Task.cancel()`` does. Otherwise it has the meaning of Quorate 0.3."""
    resumed: float = 0.0
    """When a repair has forgotten all that followed this outcome or input. The code goes on from that time."""

    @property
    def size(self) -> int:
        """At least the number of its stored bytes."""
        failures = sum(len(failure.text) for failure in self.failures) if self.failures else 0
        error = 0 if self.error is None else len(self.error.declared) + 2 * len(self.error.message)
        return len(self.value) + len(self.arguments) + len(self.shape) + failures + error + 500

    def set_position(self, position: int) -> None:
        """Make it the outcome at a position."""
        self.position = position
        if self.error is not None and self.error.kind == "StepFailed":
            self.error = msgspec.structs.replace(self.error, position=position)

    def summary(self) -> JournalEntry:
        """Return what an operator sees of an open entry in a list of runs."""
        return JournalEntry(self.kind, self.name, self.started, self.line, until=self.until)


class StartOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of ``start``. Durations are in seconds."""

    group: str = ""
    priority: int | None = None
    after: float = 0.0
    deadline: float | None = None

    def for_child_of(self, group: str, priority: int) -> StartOptions:
        """Return these options with the defaults of a parent."""
        priority = priority if self.priority is None else self.priority
        return StartOptions(self.group or group, priority, self.after, self.deadline)


class Parent(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A run that is sent the outcome of another one. ``step`` is the name of the entry of the step that asked."""

    workflow: str
    key: bytes
    incarnation: str
    step: str
    options: StartOptions | None = None
    """For the child that this step starts."""


class PatchMark(msgspec.Struct, frozen=True, array_like=True):
    """After how many outcomes ``patched()`` was first true, and the key of the first step behind it, if one began."""

    position: int
    step: str = ""


class Repair(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ``resume()``. ``status`` is the one that the run had, and ``from_step`` is None unless it was given."""

    at: float
    status: Status
    from_step: int | None = None
    position: int = 0
    """The first position whose outcome it has forgotten, or the one that was next."""


class RunRecord(RunHead, frozen=True, omit_defaults=True, kw_only=True):
    """The state of a run. Its size does not depend on the number of steps, and a step alone does not write it."""

    version: int
    status: Status
    started: float
    digest: bytes
    """The digest of the first input."""
    epoch: int
    """The epoch of the owner that last ran it."""
    headers: dict[str, str] | None = None
    steps: int = 0
    passed: int = -1
    """The number of outcomes that the run had certainly acted on when it last waited."""
    patches: tuple[str, ...] = ()
    known_patches: tuple[str, ...] = ()
    """The names for which ``patched()`` was true, and those in all code that has run this incarnation."""
    cancel: Literal["", "requested", "raised"] = ""
    signals: dict[str, tuple[int, int]] = msgspec.field(default_factory=dict)
    """For each name with unread signals, the number of the first and of the one after the last."""
    parents: int = 0
    timer: float | None = None
    waits: tuple[JournalEntry, ...] = ()
    """For operators: the first things that a waiting run waits for."""
    reason: str = ""
    line: str = ""
    stuck_at: float | None = None
    """When the run became stuck. Only ``status`` says whether it is still stuck."""
    shape: bytes = b""
    """What it takes to compare the first input after its type has changed."""
    patch_marks: dict[str, PatchMark] = msgspec.field(default_factory=dict)
    app_version: str = ""
    """The ``App(version=)`` of the code that last let the run wait."""
    has_ignored_cancel: bool = False
    """Whether an earlier incarnation has restarted after a cancel."""
    generation: int = 0
    """How many repairs have given steps new ids."""
    repairs: tuple[Repair, ...] = ()
    """The most recent repairs."""
    is_repairing: bool = False
    """Whether the journal still has to be changed for the last repair."""
    group: str = ""
    priority: int = 0
    deadline: float | None = None
    begins: float | None = None
    """The end of ``after=``."""
    is_queued: bool = False
    """Whether the run waits for that time or for its limit. ``status`` is "running", which all callers can read."""
    limit: str = ""
    token: str = ""
    queued_at: float = 0.0
    """The limit in which the run has or awaits a place, the token of that request, and its time."""
    admitted: float = 0.0
    """When a run that was queued has begun. Its code sees that time first."""
    has_results: bool = False
    """Whether a call has left its result in a row, which the erasure has to hide."""


class Journal(msgspec.Struct, frozen=True):
    """A run as it is exported for a replay against other code."""

    workflow: str
    id: str
    record: RunRecord
    entries: dict[str, JournalEntry]

    @classmethod
    def from_json(cls, text: bytes | str) -> Journal:
        """Return an exported run. Raises InvalidArgument."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"invalid journal: {error}; pass the JSON of one run") from None


class WorkflowStatus(msgspec.Struct, frozen=True):
    """The state of one run. ``status`` is "queued", "running", "stuck", "completed", "failed" or "canceled".

    ``reason`` says why the run is stuck or has failed, and ``line`` where. ``waits`` names what a waiting run waits
    for. In a listing, ``steps`` is the number of steps when the run last waited.
    """

    workflow: str
    id: str
    status: Status
    started: datetime
    ended: datetime | None = None
    steps: int = 0
    is_canceling: bool = False
    waits: tuple[str, ...] = ()
    reason: str = ""
    line: str = ""
    group: str | None = None
    priority: int = 0

    def __post_init__(self) -> None:
        if self.status == "running" and self.waits[:1] and self.waits[0].startswith(_QUEUED):
            msgspec.structs.force_setattr(self, "status", "queued")

    def for_any_caller(self) -> WorkflowStatus:
        """Return a copy that says "running" for "queued", which Quorate 0.3 cannot read. Decoding undoes that."""
        copy = msgspec.structs.replace(self)
        msgspec.structs.force_setattr(copy, "status", "running" if self.status == "queued" else self.status)
        return copy

    @classmethod
    def of(cls, workflow: str, id: str, record: RunRecord) -> WorkflowStatus:
        """Return the status that the ``record`` of the run ``id`` of a ``workflow`` shows."""
        ended = None if record.ended is None else to_datetime(record.ended)
        waits = tuple(entry.name for entry in record.waits)
        if record.is_queued:
            waits = (describe_queue(record.limit, record.begins),)
        return cls(
            workflow, id, record.status, to_datetime(record.started), ended, record.steps,
            bool(record.cancel) and ended is None, waits, record.reason, record.line, record.group or None,
            record.priority,
        )  # fmt: skip


def describe_queue(limit: str, begins: float | None) -> str:
    """Return what a queued run waits for."""
    return f"{_QUEUED[0]} {limit}" if limit else f"{_QUEUED[1]} {to_datetime(begins or 0.0):%Y-%m-%d %H:%M:%S} UTC"
