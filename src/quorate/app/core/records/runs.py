"""The stored form of a run: its record, its journal entries, and its reminders. This module does no I/O.

The record is stored as the value of the run's key.
docs/internals/state.md describes the format. Times are in seconds since 1970.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.core.records.call_id import CallOrigin

__all__ = [
    "BLOCKED", "END", "ERASURE", "INPUT", "JOURNAL", "NEXT_OWNER", "SCHEMA", "TIMER", "VERSION",
    "AttemptFailure", "AttemptToken", "Error", "Holder", "JournalEntry", "Kind", "PatchAnchor",
    "Repair", "RunHead", "RunRecord", "Stage", "Status", "erasure_name", "is_erasure", "is_for_next_owner",
]  # fmt: skip

SCHEMA: Final = 1
"""The schema version under which a run's record is stored."""
VERSION: Final = 2
"""The version of a run's record and journal."""

JOURNAL: Final = "journal"
"""The name of the map that holds the journal entries that are not stored in the key's main row."""
INPUT: Final = "input"
END: Final = "end"
"""The names of the first and the last entry of a journal."""

TIMER: Final = b"quorate.timer"
"""The name of an open run's reminder. It is due when the next sleep, timeout or pause ends, or at ``NEXT_OWNER``."""
NEXT_OWNER: Final = 0.0
"""A special due time for the reminder of a running or stuck run.

It makes the next owner of the slot load the run. Such a reminder never counts as overdue.
"""
ERASURE: Final = b"~"
"""The name prefix of the reminder that erases an ended run. The due time follows, so that names sort by time."""
BLOCKED: Final = "blocked: "
"""The prefix of the failure text of an attempt that could not insert or read its step's row in ``quorate_marks``.

The run's status shows such a text next to the name of the step.
"""

Status: TypeAlias = Literal["queued", "running", "stuck", "completed", "failed", "canceled"]
Stage: TypeAlias = Literal["delayed", "waiting", "executing", "retrying"]
Kind: TypeAlias = Literal["input", "step", "call", "read", "sleep", "signal", "child", "cancel", "end"]
Holder: TypeAlias = tuple[str, int]
"""Identifies one period in which a run executes: the process id of the run's owner, and a number.

A later owner uses the pair to find the attempts that have no ``AttemptToken``. The number changes each time the run
begins to execute, so attempts that remain from an earlier period never match.
"""


class Error(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error raised in ``run()`` or by ``result()``. ``type`` and ``text`` are those of the original error."""

    kind: Literal["declared", "StepFailed", "WaitTimeout", "Canceled"]
    message: str
    type: str = ""
    text: str = ""
    declared: bytes = b""
    position: int = 0
    """For a StepFailed, the journal position of the failed step's outcome."""


class AttemptFailure(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that has failed or was prevented."""

    started: float
    ended: float
    text: str
    worker: str = ""
    """The worker that made the attempt."""


class AttemptToken(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The worker that runs an attempt, its session, and the token under which it keeps the outcome."""

    worker: str
    session: int
    token: str
    process: str = ""
    """The id of the worker's process. If it is empty, the attempt ends with the session."""


class JournalEntry(msgspec.Struct, omit_defaults=True, gc=False):
    """A step or another event of a run. Once ``position`` is nonzero, ``value`` or ``error`` holds its outcome."""

    kind: Kind
    name: str
    started: float
    """The start of its last attempt, or of the wait."""
    line: str = ""
    digest: bytes = b""
    arguments: bytes = b""
    """Shown to operators, and compared in a replay; empty if the arguments are long."""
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
    # The next five fields detect a step that kills its workers; see ``TrialNote`` in delivery/poison.py. A step is a
    # "suspect" if a worker has died while running it.
    epoch: int = 0
    """The epoch of the run's slot when the attempt started. The epoch changes with each new owner of the slot."""
    is_alone: bool = False
    """Whether no other suspect ran beside this attempt."""
    level: int = 0
    """How many workers in a row have died while running the step."""
    rounds: int = 0
    """How often the step has become a suspect."""
    cause: int = 0
    """The epoch of the worker whose death has made the step a suspect."""
    shape: bytes = b""
    """Data for comparing the arguments after their types have changed; see :meth:`Program.arguments_difference`."""
    generation: int = 0
    """The ``generation`` of the run when the step got its id."""
    runner: AttemptToken | None = None
    """Identifies an attempt in a former owner of the run."""
    cancels_tasks: bool = False
    """For a cancel: whether it cancels every asyncio task. See ``workflows/journal/old_rules.py``."""
    resumed: float = 0.0
    """The time at which ``resume()`` discarded all outcomes after this entry, or 0. The run's clock jumps to it."""
    saved_as: str = ""
    """Set if the step did not run, but reused an outcome from before a ``resume()``: the name of that saved entry.

    See ``workflows/journal/kept.py``.
    """
    mark: tuple[str, str] | None = None
    """The database name and the step id, once an attempt has begun an SQL transaction.

    They locate the step's row in ``quorate_marks``, which exists if the transaction has committed.
    """
    traceback: str = ""
    """The traceback of the last attempt that has raised an undeclared error; see ``values/tracebacks.py``."""

    @property
    def size(self) -> int:
        """An upper bound on the size of the stored entry, in bytes."""
        failures = sum(len(failure.text) + len(failure.worker) for failure in self.failures) if self.failures else 0
        failures += len(self.traceback.encode()) if self.traceback else 0
        error = 0 if self.error is None else len(self.error.declared) + 2 * len(self.error.message)
        return len(self.value) + len(self.arguments) + len(self.shape) + failures + error + 500

    def summary(self) -> JournalEntry:
        """Return what an operator sees of an open entry in a list of runs."""
        failure = self.failures[-1].text if self.failures else ""
        name = f"{self.name} ({failure})" if failure.startswith(BLOCKED) else self.name
        return JournalEntry(self.kind, name, self.started, self.line, until=self.until, failures=self.failures[-1:])


class PatchAnchor(msgspec.Struct, frozen=True, array_like=True):
    """Where ``patched()`` first returned True: the number of outcomes until then, and the next step's key, if any."""

    position: int
    step: str = ""


class Repair(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ``resume()``. ``status`` is the one that the run had, and ``from_step`` is None unless it was given."""

    at: float
    status: Status
    from_step: int | None = None
    position: int = 0
    """The position of the first discarded outcome. If none was discarded, the position of the next outcome."""


class RunHead(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The first fields of a run's record.

    A waiting run has no call in flight. ``has_paused_call`` says whether it is waiting to retry a call.
    """

    incarnation: str
    is_waiting: bool = False
    has_paused_call: bool = False
    ended: float | None = None


class RunRecord(RunHead, frozen=True, omit_defaults=True, kw_only=True, gc=False):
    """The state of a run. It does not grow with the number of steps, and is not rewritten for each step."""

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
    """The names for which ``patched()`` has returned True."""
    known_patches: tuple[str, ...] = ()
    """The patch names that were present in every version of the code that has executed this incarnation."""
    cancel: Literal["", "requested", "raised"] = ""
    signals: dict[str, tuple[int, int]] = msgspec.field(default_factory=dict)
    """By signal name, the numbers of the unread signals, as a half-open range."""
    parents: int = 0
    """The number of subscriptions of parent runs that still wait for this run's outcome."""
    timer: float | None = None
    waits: tuple[JournalEntry, ...] = ()
    """For operators: the first things that a waiting run waits for."""
    reason: str = ""
    line: str = ""
    stuck_at: float | None = None
    """When the run became stuck. Only ``status`` says whether it is still stuck."""
    shape: bytes = b""
    """Data for comparing the first input after its type has changed."""
    patch_marks: dict[str, PatchAnchor] = msgspec.field(default_factory=dict)
    """The anchor of each patch, by the name of the patch."""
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
    """The time at which the delay given by ``after=`` ends."""
    is_queued: bool = False
    """Whether the run waits for ``begins`` or for its limit.

    The stored ``status`` is then "running", and only the status of the run says "queued".
    """
    limit: str = ""
    token: str = ""
    queued_at: float = 0.0
    """When the run requested a permit. ``limit`` names the limit, and ``token`` identifies the request."""
    admitted: float = 0.0
    """When a queued run was allowed to begin. This is the first value of ``q.now()`` in its code."""
    has_results: bool = False
    """Whether a call to this run has stored its result in a separate row. Erasing the run must then hide that row."""
    waits_for_clean_up: bool = False
    """Whether the run, when it ends, waits for its tasks to clean up. Only an old run does not."""
    is_cancel_by_deadline: bool = False
    """Whether ``cancel`` was set only by the deadline. If so, ``resume()`` with a new deadline clears it."""
    left_limit_at: int | None = None
    """How many outcomes the run had when ``leave_limit()`` returned its permit."""
    creator: tuple[str, int, int] | None = None
    """Identifies the start that created a child run: the parent's incarnation, the start's number, and ``renewals``."""
    has_replaced: bool = False
    """Whether this run has replaced a stored run with the same id, because its resumed parent started it again."""
    renewals: int = 0
    """How many times ``resume()`` has discarded starts of children.

    This number is part of the name under which the run later subscribes to a child's outcome.
    """
    earlier: int = 0
    """How many outcomes of children the run has saved across its restarts; see ``workflows/journal/earlier.py``."""
    format: int = 0
    """The format in which this incarnation began, or 0 for an old one; see ``workflows/journal/old_rules.py``."""
    stage: Stage | None = None
    due: float = 0  # only the default object itself is left out of the stored form, and there is just one 0
    """These two are never stored. In the view of a task's row, they say where it is, and when it may be attempted."""
    traceback: str = ""
    """Set while the run is stuck because ``run()`` has raised an error."""
    first_parent: tuple[str, bytes, str, str] | None = None
    """The first of the ``parents``: its workflow, id, incarnation and subscription."""
    enqueued: float | None = None
    """When the run was written to an outbox."""
    holder: Holder | None = None
    """The process that may be running attempts that the journal does not show, if any."""
    row: bytes = b""
    """The row of an outbox that started the run; see delivery/row_starts.py."""
    is_cancel_by_parent: bool = False
    """Whether only the parent's ``execute()`` has set ``cancel``. If so, the parent's ``resume()`` withdraws it."""
    origin: CallOrigin | None = None
    """The step that has started the run. The run is not erased while that step may start it again."""
    restarted: float = 0.0
    """When ``restart()`` last began the run again."""


def is_for_next_owner(name: bytes, due: float | None) -> bool:
    """Return whether a reminder only serves to make the next owner of the slot load the run."""
    return name == TIMER and due == NEXT_OWNER


def erasure_name(due: float) -> bytes:
    """Return the name of the reminder that erases a run at the time ``due``.

    >>> erasure_name(1_800_000_000.5)
    b'~06b49d200'
    """
    return b"%b%09x" % (ERASURE, min(int(due), 16**9 - 1))


def is_erasure(name: bytes) -> bool:
    """Return whether ``name`` is the name of a reminder that erases an ended run."""
    return name.startswith(ERASURE)
