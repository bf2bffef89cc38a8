"""What callers, parents and operators exchange with a run, and the stored form of its errors. Pure."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Final

import msgspec

from quorate.app.core.records.runs import Error, JournalEntry, RunRecord, Status
from quorate.app.values.exceptions import Exceptions, members_of
from quorate.errors import CallFailed, Canceled, InvalidArgument, StepFailed, WaitTimeout

__all__ = [
    "CHILD", "KEPT", "STEPS_MAX", "Journal", "Parent", "StartOptions", "WorkflowStatus", "describe_queue",
    "restore_error", "shorten", "store_error", "to_datetime",
]  # fmt: skip

STEPS_MAX: Final = 10_000
TEXT_MAX: Final = 2000

CHILD: Final = "child/"
KEPT: Final = "kept/"
"""Prefixes of names in the journal: for the outcomes that children have sent, and for the starts of children that a
repair has forgotten."""

_QUEUED: Final = ("admission to the limit", "its start at")
"""What a queued run waits for. The name of no step or wait begins like this."""


def shorten(text: str) -> str:
    """Return the beginning of an error's text, in a form that UTF-8 can encode."""
    text = text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 1]}…"
    return text.encode(errors="backslashreplace").decode()


def to_datetime(seconds: float) -> datetime:
    """Return a stored time in UTC."""
    return datetime.fromtimestamp(seconds, timezone.utc)


def store_error(error: BaseException, exceptions: Exceptions) -> Error | None:
    """Return the stored form of an exception that may end a run, or None for a bug."""
    if isinstance(error, StepFailed):
        return Error("StepFailed", shorten(str(error)), error.type, shorten(error.text), position=error._position)
    if isinstance(error, (WaitTimeout, Canceled)):
        return Error("Canceled" if isinstance(error, Canceled) else "WaitTimeout", shorten(str(error)))
    if declared := exceptions.encode(error):
        name, text = type(error).__name__, shorten(exceptions.text_of(error))
        return Error("declared", f"{name}: {text}", name, text, declared)
    members = members_of(error)
    errors = [one for member in members if (one := store_error(member, exceptions)) is not None]
    if not errors or len(errors) < len(members):
        return None
    earliest = min((one.position for one in errors if one.position), default=0)  # a repair begins there
    return msgspec.structs.replace(errors[0], position=earliest) if errors[0].position else errors[0]


def restore_error(error: Error, exceptions: Exceptions) -> Exception:
    """Return the exception. A declared one whose class this process does not know becomes CallFailed."""
    if error.kind == "StepFailed":
        failed = StepFailed(error.message, type=error.type, text=error.text)
        failed._position = error.position
        return failed
    if error.kind != "declared":
        return Canceled(error.message) if error.kind == "Canceled" else WaitTimeout(error.message)
    failure = CallFailed(error.message, type=error.type, text=error.text)
    failure._declared = error.declared
    return exceptions.restore(failure) or failure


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
