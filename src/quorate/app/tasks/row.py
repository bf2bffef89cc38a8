"""The stored record of one run of a task. This module does no I/O, and ``transitions.py`` has all changes of a row.

::

     delayed ──▶ waiting ──claim──▶ executing ──▶ completed, failed, canceled ──▶ erased
                   ▲  ▲                │ │ │                   │
                   │  └── retrying ◀───┘ │ └──▶ stuck          │
                   └──────── lost ───────┴─────────┴─ resume() ┘

Times are in seconds since 1970, by the app's clock. docs/internals/tasks.md describes the format.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.runs import Error, JournalEntry, Repair, Status

__all__ = [
    "ENDED",
    "VERSION",
    "CancelCause",
    "ParentRun",
    "PastAttempt",
    "RequestReceipt",
    "RowKey",
    "State",
    "TaskClaim",
    "TaskLane",
    "TaskRow",
    "decode_row",
    "encode_row",
]  # fmt: skip

VERSION: Final = 1

type State = Literal["delayed", "waiting", "executing", "retrying", "stuck", "completed", "failed", "canceled"]
type CancelCause = Literal["", "request", "deadline", "parent"]
type RowKey = tuple[str, str]
"""The name of a task, and the id of a run."""

ENDED: Final = frozenset(("completed", "failed", "canceled"))
_STATUSES: Final[dict[State, Status]] = {
    "delayed": "queued", "waiting": "running", "executing": "running", "retrying": "running", "stuck": "stuck",
    "completed": "completed", "failed": "failed", "canceled": "canceled",
}  # fmt: skip


class TaskLane(NamedTuple):
    """The waiting rows of one task that have the same priority and group. They are claimed by ``(due, number)``."""

    priority: int
    group: str
    task: str


class TaskClaim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The worker that executes a row. All rows that one request claims have the same claim."""

    worker: str
    joined: int
    """The revision at which the worker joined, which stands for its session."""
    process: str
    """The id of the worker's process. If it is empty, the claim ends with the session."""
    number: int
    """Counts the requests of that process."""
    at: float


class ParentRun(msgspec.Struct, frozen=True, array_like=True):
    """A workflow's run that has not received this row's outcome yet. ``step`` names its subscription."""

    workflow: str
    key: bytes
    incarnation: str
    step: str
    token: bytes = b""
    """Differs for each request that subscribes. The parent takes a failure only once for each token."""


class RequestReceipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Shows that a request has reached this row, so that no copy of it takes effect; see ``remnants.py``."""

    request: bytes
    until: float
    """Until when a copy may arrive."""
    outcome: Literal["created", "done", "skipped", "replaced"]


class PastAttempt(msgspec.Struct, frozen=True, array_like=True):
    """An attempt as the results of Django's tasks list it."""

    worker: str
    started: float
    error_class: str = ""
    traceback: str = ""


class TaskRow(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One run of a task. It names neither a queue nor an option of the task, so both can change while it waits."""

    version: int
    task: str
    id: str
    state: State
    incarnation: str
    """Differs for a later run with the same id. It is a part of ``q.step_id()``."""
    input: bytes
    enqueued: float
    due: float
    """The time from which the next attempt may begin. It is also the row's position in its lane."""
    number: int = 0
    """Orders the rows with the same ``due``. It is below 2**63."""
    group: str = ""
    priority: int = 0
    deadline: float | None = None
    headers: dict[str, str] | None = None

    # The start
    signature: bytes | None = None
    """The signature of the caller's ``start``. It is None once a worker has checked the input and run middleware."""
    has_random_id: bool = False
    """Whether nobody relies on the id to prevent a duplicate, so that a store that runs short may erase the row."""
    origin: CallOrigin | None = None
    """The step or message that has started the run. The row is not erased while that may start it again."""
    source: bytes = b""
    """The row of an outbox that has started the run. The row is not erased while that one exists."""
    creator: tuple[str, int, int] | None = None
    """Identifies the start by a parent that has created the run."""

    # The attempts
    claim: TaskClaim | None = None
    """Set while the state is "executing"."""
    entry: JournalEntry | None = None
    """The count of attempts, their failures and the result, in the form that the steps of workflows have."""
    generation: int = 0
    """How many repairs have given the task a new step id."""
    lost_at: float = 0.0
    """When an attempt was last lost with its worker. From then on, attempts are watched for crashes."""
    cancel: CancelCause = ""
    repairs: tuple[Repair, ...] = ()
    history: tuple[PastAttempt, ...] | None = None
    """The attempts that have ended, or None if the task does not list them. Only Django's tasks do."""

    # The end
    reason: str = ""
    """Why the run is stuck or has failed. ``line`` is the source line at which that happened."""
    line: str = ""
    stuck_at: float | None = None
    stuck_in: int = 0
    """The ``joined`` of the worker that has found the run stuck. The run is tried again when that worker is gone."""
    error: Error | None = None
    """What ``result()`` raises."""
    ended: float | None = None
    erase_at: float | None = None
    """When the upkeep erases the ended row, or None for never."""
    spare_at: float | None = None
    """From when a store that runs short may erase the ended row, or None for never."""
    parents: tuple[ParentRun, ...] = ()
    waiters: tuple[str, ...] = ()
    """The workers in which a caller waits for the result. They get a hint when the run ends."""
    remind_at: float | None = None
    """When the upkeep tries again what it could not do, such as to send the outcome to ``parents``."""
    receipts: tuple[RequestReceipt, ...] = ()
    is_erased: bool = False
    """Whether the run is gone, and the row remains only for its ``receipts`` or ``waiters``."""

    @property
    def key(self) -> RowKey:
        """Identifies the row in its store."""
        return self.task, self.id

    @property
    def lane(self) -> TaskLane:
        """The lane in which the row waits."""
        return TaskLane(self.priority, self.group, self.task)

    @property
    def status(self) -> Status:
        """The status that callers see."""
        return _STATUSES[self.state]

    @property
    def wake_at(self) -> float | None:
        """When the upkeep has to look at the row, apart from its erasure. A claim does not change this."""
        if self.remind_at is not None:
            return self.remind_at
        deadline = None if self.cancel or self.ended is not None else self.deadline
        if self.state in ("delayed", "retrying"):
            return self.due if deadline is None else min(self.due, deadline)
        return deadline


encode_row: Final = msgspec.msgpack.Encoder().encode
decode_row: Final = msgspec.msgpack.Decoder(TaskRow).decode
