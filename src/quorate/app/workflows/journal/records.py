"""The records that callers, parents and operators exchange with a run, and the stored form of its errors. No I/O."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple

import msgspec

from quorate.app.core.records.call_id import CallOrigin, fingerprint
from quorate.app.core.records.runs import Error, JournalEntry, RunRecord, Stage, Status
from quorate.app.values.exceptions import Exceptions, members_of
from quorate.errors import CallFailed, Canceled, InvalidArgument, RunCanceled, StepFailed, WaitTimeout

__all__ = [
    "CANCEL_CHILD",
    "CHILD",
    "CHILD_END",
    "KINDS_WITH_ATTEMPTS",
    "STEPS_MAX",
    "UNDO",
    "Journal",
    "Parent",
    "Rejoin",
    "RelayedOptions",
    "StartOptions",
    "WorkflowStatus",
    "compute_step_id",
    "describe_queue",
    "enqueue_time",
    "find_canceled_children",
    "find_child",
    "identity_of",
    "is_child_failure",
    "is_subscription",
    "key_after_start",
    "restore_error",
    "shorten",
    "split_subscription",
    "subscription_name",
    "to_datetime",
    "to_stored_error",
]  # fmt: skip

STEPS_MAX: Final = 10_000
"""The most steps that a run may take without a ``restart()``."""
ERROR_TEXT_MAX: Final = 2000

CHILD: Final = "child/"
"""A child's outcome is stored in the parent's journal under this prefix plus the key of the subscribing call."""
CANCEL_CHILD: Final = "cancel_child"
CHILD_END: Final = "end"
"""The methods in the keys of the call that cancels the child of an ``execute()``, and of the wait for its end."""
UNDO: Final = "undo/"
"""The prefix of the keys of the steps that follow if a cancel ends a run that is stuck at a bug."""
KINDS_WITH_ATTEMPTS: Final = ("step", "call", "read")
"""The kinds of steps that have attempts."""
_SUBSCRIPTION: Final = re.compile(r"""(.+?) ('.*'|".*")\.(?:start|follow)""")
"""Matches the name of a call that subscribes to a child, such as ``Bill 'order-17'.start``."""

_UNKNOWN_TIME: Final = datetime.fromtimestamp(0, UTC)


def shorten(text: str, length_max: int = ERROR_TEXT_MAX) -> str:
    """Truncate an error's text to ``length_max`` characters, and escape what UTF-8 cannot encode."""
    text = text if len(text) <= length_max else f"{text[: length_max - 1]}…"
    return text.encode(errors="backslashreplace").decode()


def to_datetime(seconds: float) -> datetime:
    """Convert a stored time, in seconds since 1970, to a datetime in UTC."""
    return datetime.fromtimestamp(seconds, UTC)


def enqueue_time(record: RunRecord) -> float:
    """Return the time from which the age of a run counts. It is never after ``started``, on any clock."""
    return min(record.enqueued or record.started, record.started)


def compute_step_id(incarnation: str, key: str, generation: int) -> str:
    """Return the id of a step, as ``q.step_id()`` shows it. It is the same in each attempt."""
    return f"{incarnation}-{(fingerprint(key, generation) if generation else fingerprint(key))[:16]}"


def identity_of(incarnation: str) -> str:
    """Return the part of ``incarnation`` that survives ``restart()``. It differs for a new run that reuses the id."""
    return incarnation[-8:]


def subscription_name(key: str, record: RunRecord) -> str:
    """Return the name under which a child run sends its outcome to its parent.

    ``key`` is the key of the entry in the parent's journal that started the child or asked for its outcome.

    The name includes ``record.renewals``, the number of times that ``resume()`` has discarded starts of children. So
    the parent can recognize an outcome that is meant for a discarded start.
    """
    return f"{key}~{record.renewals}" if record.renewals else key


def split_subscription(name: str) -> tuple[str, int]:
    """Undo :func:`subscription_name`: return the call's key, and the parent's ``renewals`` when it subscribed."""
    target, _, numbers = name.rpartition("#")
    number, _, renewals = numbers.partition("~")
    return f"{target}#{number}", int(renewals or 0)


def is_subscription(entry: JournalEntry) -> bool:
    """Return whether an entry looks like a call that asks a child for its outcome.

    This is also true for a call to an ordinary component's method named ``start`` or ``follow``.
    """
    return entry.kind == "call" and entry.name.endswith((".start", ".follow"))


def key_after_start(start_key: str, method: str) -> str:
    """Return the key of the ``CANCEL_CHILD`` or the ``CHILD_END`` that belongs to the start of a child.

    >>> key_after_start("Bill.start@1f#2", CHILD_END)
    'Bill.end@1f#2'
    """
    workflow, _, rest = start_key.rpartition(".start@")
    return f"{workflow}.{method}@{rest}"


def find_canceled_children(entries: Mapping[str, JournalEntry], keys: Iterable[str]) -> set[str]:
    """Return the keys of the starts of the children that the calls among ``keys`` have ended as canceled."""
    starts = (key.replace(f".{CANCEL_CHILD}@", ".start@") for key in keys if f".{CANCEL_CHILD}@" in key)
    outcomes = {start: entries.get(CHILD + start) for start in (start.removeprefix(UNDO) for start in starts)}
    return {start for start, entry in outcomes.items() if entry and entry.error and entry.error.kind == "Canceled"}


def is_child_failure(key: str, entry: JournalEntry) -> bool:
    """Return whether an entry holds a child's failure.

    The entry is either the outcome that the child sent, or the outcome of the parent's wait for that child. A wait that
    timed out does not count.
    """
    is_wait = entry.kind == "child" and entry.position > 0 and entry.until is None
    return entry.error is not None and (is_wait or key.startswith(CHILD))


def find_child(call: JournalEntry) -> tuple[str, bytes]:
    """Return the workflow and the key of the child that a call subscribed to, parsed from the call's name."""
    match = _SUBSCRIPTION.fullmatch(call.name)
    assert match is not None, "a replay has named it"
    return match[1], ast.literal_eval(match[2]).encode()


def to_stored_error(error: BaseException, exceptions: Exceptions) -> Error | None:
    """Return the stored form of an exception that may end a run. Return None for a bug, which makes the run stuck."""
    if isinstance(error, StepFailed):
        return Error("StepFailed", shorten(str(error)), error.type, shorten(error.text), position=error._position)
    if isinstance(error, (WaitTimeout, Canceled)):
        return Error("Canceled" if isinstance(error, Canceled) else "WaitTimeout", shorten(str(error)))
    if declared := exceptions.encode(error):
        name, text = type(error).__name__, shorten(exceptions.text_of(error))
        return Error("declared", f"{name}: {text}", name, text, declared)
    members = members_of(error)
    errors = [cause for member in members if (cause := to_stored_error(member, exceptions)) is not None]
    if not errors or len(errors) < len(members):
        return None
    earliest = min((cause.position for cause in errors if cause.position), default=0)  # where resume() would begin
    return msgspec.structs.replace(errors[0], position=earliest) if errors[0].position else errors[0]


def restore_error(error: Error, exceptions: Exceptions) -> Exception:
    """Recreate a stored exception. A declared exception whose class this process does not know becomes CallFailed."""
    if error.kind == "StepFailed":
        step_failure = StepFailed(error.message, type=error.type, text=error.text)
        step_failure._position = error.position
        return step_failure
    if error.kind != "declared":
        return RunCanceled(error.message) if error.kind == "Canceled" else WaitTimeout(error.message)
    call_failure = CallFailed(error.message, type=error.type, text=error.text)
    call_failure._declared = error.declared
    return exceptions.restore(call_failure) or call_failure


class StartOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of ``start``. Durations are in seconds."""

    group: str = ""
    priority: int | None = None
    after: float = 0.0
    deadline: float | None = None
    since: float | None = None
    """For a start that was first written to an outbox and sent later: the time of that write, in seconds since 1970.
    ``after`` and ``deadline`` count from this time."""
    origin: CallOrigin | None = None
    """The step that makes this start."""

    def counted_from(self, now: float) -> RelayedOptions:
        """Return these options with ``after`` and ``deadline`` reduced by the time between ``since`` and ``now``.

        If the delay has ended, ``since`` becomes the time of that end, and otherwise None. If the sender's clock is
        ahead and there is no delay, it becomes ``now``.
        """
        elapsed = 0.0 if self.since is None else max(now - self.since, 0.0)
        deadline = None if self.deadline is None else max(self.deadline - elapsed, 0.0)
        due = None if self.since is None or elapsed < self.after else min(self.since + self.after, now)
        after = max(self.after - elapsed, 0.0)
        return RelayedOptions(self.group, self.priority, after, deadline, due, self.origin, self.since)

    def with_parent_defaults(self, group: str, priority: int) -> StartOptions:
        """Return these options with the parent's group and priority as the defaults."""
        priority = priority if self.priority is None else self.priority
        return StartOptions(self.group or group, priority, self.after, self.deadline)


class RelayedOptions(StartOptions, frozen=True):
    """The options of a start that comes from a row of an outbox.

    ``enqueued`` is when the row was stored, and ``row`` is the value for ``RunRecord.row``. The run's owner creates
    this object, and never sends it to another process.
    """

    enqueued: float | None = None
    row: bytes = b""


class Parent(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A run that waits for the outcome of its child. ``step`` names the subscription; see :func:`subscription_name`."""

    workflow: str
    key: bytes
    incarnation: str
    step: str
    options: StartOptions | None = None
    """The start options of the child, if this call starts it."""
    earlier: JournalEntry | None = None
    """The outcome that the child sent before the parent's ``restart()``. If the child has been erased since, the parent
    gets this copy back."""

    @classmethod
    def of(cls, workflow: str, id: str, record: RunRecord, key: str) -> Parent:
        """Describe the run ``id`` as a parent. ``key`` is the journal key of its call that subscribes to the child."""
        return cls(workflow, id.encode(), record.incarnation, subscription_name(key, record))


class Rejoin(NamedTuple):
    """A request for a child's current outcome, which a parent sends after its ``resume()``.

    ``source`` is the key of the parent's call that subscribed to the child, and ``outcome`` is the outcome that the
    child sent to that call earlier.
    """

    workflow: str
    key: bytes
    source: str
    outcome: JournalEntry
    resumes: bool
    """Whether to resume the child if its status is still "failed"."""

    @classmethod
    def of(cls, source: str, call: JournalEntry, outcome: JournalEntry, *, resumes: bool) -> Rejoin:
        """Return the request for the child that ``call`` subscribed to. ``source`` is the key of that call."""
        return cls(*find_child(call), source, outcome, resumes)


class Journal(msgspec.Struct, frozen=True):
    """The exported form of a run, which can be replayed against other code."""

    workflow: str
    id: str
    record: RunRecord
    entries: dict[str, JournalEntry]

    @classmethod
    def from_json(cls, text: bytes | str) -> Journal:
        """Decode an exported run. Raises InvalidArgument if ``text`` is not the JSON of a run."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"invalid journal: {error}; pass the JSON of one run") from None


class WorkflowStatus(msgspec.Struct, frozen=True):
    """The state of one run. ``status`` is "queued", "running", "stuck", "completed", "failed" or "canceled".

    ``reason`` says why the run is stuck or has failed, and ``line`` is the source line where that happened. ``waits``
    names what a waiting run waits for. In a list of runs, ``steps`` is the number of steps when the run last waited.

    ``stage`` says where a queued or running task is: "delayed", "waiting", "executing" or "retrying". It is None for
    any other run.

    ``started`` is when a worker stored the run. ``enqueued`` is when an outbox stored the start of a workflow, and
    equals ``started`` for any other workflow. For a task, both are the time at which it was enqueued.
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
    stage: Stage | None = None
    enqueued: datetime = _UNKNOWN_TIME

    def __post_init__(self) -> None:
        if self.enqueued is _UNKNOWN_TIME:
            msgspec.structs.force_setattr(self, "enqueued", self.started)

    @classmethod
    def of(cls, workflow: str, id: str, record: RunRecord) -> WorkflowStatus:
        """Build the status of the run ``id`` of ``workflow`` from its stored ``record``.

        :meta private:
        """
        ended = None if record.ended is None else to_datetime(record.ended)
        waits = tuple(entry.name for entry in record.waits)
        if record.is_queued:
            waits = (describe_queue(record.limit, record.begins),)
        status: Status = "queued" if record.is_queued and record.status == "running" else record.status
        return cls(
            workflow, id, status, to_datetime(record.started), ended, record.steps,
            bool(record.cancel) and ended is None, waits, record.reason, record.line, record.group or None,
            record.priority, record.stage if record.status == "running" else None, to_datetime(enqueue_time(record)),
        )  # fmt: skip


def describe_queue(limit: str, begins: float | None) -> str:
    """Return what a queued run waits for."""
    return (
        f"admission to the limit {limit}"
        if limit
        else f"its start at {to_datetime(begins or 0.0):%Y-%m-%d %H:%M:%S} UTC"
    )
