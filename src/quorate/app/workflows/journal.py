"""The stored form of a run: a record, which is the value of its key, and entries in three maps. Pure.

docs/reference/workflows.md describes the format. Times are in seconds since 1970.
"""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.state.runs import RunHead
from quorate.app.values.exceptions import Exceptions
from quorate.errors import CallFailed, Canceled, InvalidArgument, StepFailed, WaitTimeout

__all__ = [
    "CHILD",
    "END",
    "INPUT",
    "STEPS_MAX",
    "VERSION",
    "AttemptFailure",
    "Error",
    "Journal",
    "JournalEntry",
    "Kind",
    "Parent",
    "RunRecord",
    "Status",
    "WorkflowStatus",
    "shorten",
    "to_datetime",
]  # fmt: skip

VERSION: Final = 1
STEPS_MAX: Final = 10_000
TEXT_MAX: Final = 2000

INPUT: Final = "input"
END: Final = "end"
CHILD: Final = "child/"
"""Names in the journal besides those of steps. The last one is the prefix for outcomes that children have sent."""

Status: TypeAlias = Literal["running", "stuck", "completed", "failed", "canceled"]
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

    @classmethod
    def of(cls, error: BaseException, exceptions: Exceptions) -> Error | None:
        """Return the stored form of an exception that may end a run, or None for a bug."""
        if (
            isinstance(members := getattr(error, "exceptions", None), tuple)
            and "ExceptionGroup" in type(error).__name__
        ):
            errors = [cls.of(member, exceptions) for member in members]
            return None if None in errors else errors[0]
        if isinstance(error, StepFailed):
            return cls("StepFailed", shorten(str(error)), error.type, shorten(error.text))
        if isinstance(error, (WaitTimeout, Canceled)):
            return cls("Canceled" if isinstance(error, Canceled) else "WaitTimeout", shorten(str(error)))
        if declared := exceptions.encode(error):
            name, text = type(error).__name__, shorten(exceptions.text_of(error))
            return cls("declared", f"{name}: {text}", name, text, declared)
        return None

    def restore(self, exceptions: Exceptions) -> Exception:
        """Return the exception. A declared one whose class this process does not know becomes CallFailed."""
        if self.kind == "StepFailed":
            return StepFailed(self.message, type=self.type, text=self.text)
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
    """The mark of a trial; see ``delivery/poison.py``."""


class Parent(msgspec.Struct, frozen=True, array_like=True):
    """A run that is sent the outcome of another one. ``step`` is the name of the entry of the step that asked."""

    workflow: str
    key: bytes
    incarnation: str
    step: str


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
    """The names for which ``patched()`` was true, and those in the code that began this incarnation."""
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
    """The state of one run. ``status`` is "running", "stuck", "completed", "failed" or "canceled".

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

    @classmethod
    def of(cls, workflow: str, id: str, record: RunRecord) -> WorkflowStatus:
        """Return the status that a record shows."""
        ended = None if record.ended is None else to_datetime(record.ended)
        waits = tuple(entry.name for entry in record.waits)
        return cls(
            workflow, id, record.status, to_datetime(record.started), ended, record.steps,
            bool(record.cancel) and ended is None, waits, record.reason, record.line,
        )  # fmt: skip
