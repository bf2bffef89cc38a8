"""The stored form of a run: a record, which is the value of its key, the entries of its journal, and reminders. Pure.

docs/internals/state.md describes the format. Times are in seconds since 1970.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

__all__ = [
    "BLOCKED", "END", "ERASURE", "INPUT", "JOURNAL", "NEXT_OWNER", "RUNNING", "SCHEMA", "TIMER", "VERSION",
    "AttemptFailure", "AttemptToken", "Error", "JournalEntry", "Kind", "PatchMark", "Repair", "RunHead", "RunRecord",
    "Status", "erasure_name", "is_erasure", "is_for_next_owner",
]  # fmt: skip

SCHEMA: Final = 1
"""Of the record as the value of a key. Callers of every release can read it."""
VERSION: Final = 2
"""Of the journals of a finalized app. In version 1, each entry has a row, and a run has two reminders."""

JOURNAL: Final = "journal"
"""The map with the entries that are not in the head."""
INPUT: Final = "input"
END: Final = "end"
"""The names of the first and the last entry of a journal."""

TIMER: Final = b"quorate.timer"
"""The reminder of an open run: the time of its next sleep, timeout or retry, or ``NEXT_OWNER``."""
NEXT_OWNER: Final = 0.0
"""The time of a run that is running or stuck. It leads the next owner of the slot there, and is never overdue."""
RUNNING: Final = b"quorate.running"
"""The reminder that a journal of version 1 has in place of that time."""
ERASURE: Final = b"~"
"""The beginning of the reminder of an ended run. Its time follows, so that the names are in the order of time."""
BLOCKED: Final = "blocked: "
"""Begins the failure text of an attempt that could not insert or read its step's row in ``quorate_marks``.

The status shows that text.
"""

Status: TypeAlias = Literal["queued", "running", "stuck", "completed", "failed", "canceled"]
Kind: TypeAlias = Literal["input", "step", "call", "read", "sleep", "signal", "child", "cancel", "end"]


class Error(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error that is raised in ``run`` or by ``result()``. ``type`` and ``text`` are those of the first exception."""

    kind: Literal["declared", "StepFailed", "WaitTimeout", "Canceled"]
    message: str
    type: str = ""
    text: str = ""
    declared: bytes = b""
    position: int = 0
    """Of the outcome that a StepFailed comes from."""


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
    saved_as: str = ""
    """Set if the step did not run, but reused an outcome from before a ``resume()``: the name of that saved entry.

    See ``workflows/journal/kept.py``.
    """
    mark: tuple[str, str] | None = None
    """The database in which an attempt has begun a transaction, and the step's id; see ``attempts/transaction.py``."""

    @property
    def size(self) -> int:
        """At least the number of its stored bytes."""
        failures = sum(len(failure.text) for failure in self.failures) if self.failures else 0
        error = 0 if self.error is None else len(self.error.declared) + 2 * len(self.error.message)
        return len(self.value) + len(self.arguments) + len(self.shape) + failures + error + 500

    def summary(self) -> JournalEntry:
        """Return what an operator sees of an open entry in a list of runs."""
        failure = self.failures[-1].text if self.failures else ""
        name = f"{self.name} ({failure})" if failure.startswith(BLOCKED) else self.name
        return JournalEntry(self.kind, name, self.started, self.line, until=self.until)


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


class RunHead(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first fields of a run's record. While it waits, it has an open call only in the pause before a retry."""

    incarnation: str
    is_waiting: bool = False
    has_paused_call: bool = False
    ended: float | None = None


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
    waits_for_clean_up: bool = False
    """Whether the run, when it ends, waits for its tasks to clean up. Otherwise it ends as in Quorate 0.4."""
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


def is_for_next_owner(name: bytes, due: float | None) -> bool:
    """Return whether a reminder is handled only when it is read with its slot."""
    return name == RUNNING or (name == TIMER and due == NEXT_OWNER)


def erasure_name(due: float) -> bytes:
    """Return the name of the reminder of a run that is erased at a time.

    >>> erasure_name(1_800_000_000.5)
    b'~06b49d200'
    """
    return b"%b%09x" % (ERASURE, min(int(due), 16**9 - 1))


def is_erasure(name: bytes) -> bool:
    """Return whether a reminder of a workflow is that of an ended run."""
    return name.startswith(ERASURE)
