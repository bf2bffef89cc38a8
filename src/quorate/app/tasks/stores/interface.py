"""What the engine of tasks needs from a store. A driver decides nothing about a row, and never reads a clock.

All reads are linearizable, and no method returns anything that a failover could undo. A method that raises
NotHappened has changed nothing. After any other QuorateError, each of its changes and claims may still take effect.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol

from quorate.app.core.records.runs import Status
from quorate.app.tasks.row import RowKey, State, TaskClaim, TaskLane, TaskRow

__all__ = [
    "RECENT_SECONDS", "Change", "Claimed", "Counts", "Exchanged", "InsertFence", "Mark", "News", "StoredRow", "Survey",
    "TaskStore", "TimeIndex", "Want",
]  # fmt: skip

RECENT_SECONDS: Final = 60.0

type Mark = object
"""A moment in the history of a store. Only the driver that has returned a mark understands it."""
type TimeIndex = Literal["wake_at", "erase_at", "spare_at"]
"""An attribute of :class:`TaskRow` by which rows can be found."""


class StoredRow(NamedTuple):
    """A row as it was read. Each write or claim gives it another ``revision``, and so does erasing and inserting it."""

    row: TaskRow
    revision: object


class Change(NamedTuple):
    """Replaces a row, or erases it if ``new`` is None, provided that it has not changed since it was read."""

    old: StoredRow
    new: TaskRow | None


class InsertFence(NamedTuple):
    """A value of one of the store's counters. An insertion with a fence takes effect only while the counter has it."""

    name: str
    number: int


class Want(NamedTuple):
    """Asks for the ``count`` first rows, by ``(due, number)``, of the lanes that ``tasks`` have in this group."""

    priority: int
    group: str
    tasks: tuple[str, ...]
    count: int  # type: ignore[assignment]


class Claimed(NamedTuple):
    """The rows for a :class:`Want`, in order, with the state "executing" and their claim.

    There may be fewer than were wanted, even none, although ``has_more`` is true, as when the rows are large.
    """

    rows: Sequence[StoredRow]
    has_more: bool


class Exchanged(NamedTuple):
    """For each change, the row's new revision, or None if the change was refused. For each want, its rows.

    The revision of an erased row is anything but None.
    """

    revisions: Sequence[object | None]
    claimed: Sequence[Claimed] = ()


class Survey(NamedTuple):
    """Lanes, by falling priority, then by group and by task in the order of ``str``. Some may be empty already.

    ``turns`` has what :meth:`TaskStore.exchange` has last stored for their tasks. It may be left out if all lanes have
    the same group.
    """

    lanes: Sequence[TaskLane]
    is_complete: bool
    """Whether no further lane follows."""
    turns: Mapping[str, bytes]
    mark: Mark


class News(NamedTuple):
    """All lanes that have got a row between two marks, or None if the driver cannot tell which."""

    lanes: Collection[TaskLane] | None
    mark: Mark


class Counts(NamedTuple):
    """The rows of one task. A delayed or retrying row whose time has come counts as "waiting"."""

    by_state: Mapping[State, int]
    oldest_due: float | None
    """The earliest ``due`` of the rows that count as waiting."""
    recent: int = 0
    """How many of the delayed, waiting, executing and retrying rows were enqueued in the last ``RECENT_SECONDS``."""


class TaskStore(Protocol):
    """The rows of one app. Its methods take any number of rows, and may be called concurrently."""

    @property
    def value_max(self) -> int:
        """The size of the largest input, and of the largest result. One row may have both."""

    async def insert(
        self, rows: Sequence[TaskRow], *, may_use_reserve: bool = False, fence: InsertFence | None = None
    ) -> list[bool]:
        """Store rows of any state, and return for each whether it is new. A row whose key exists is left out.

        Raises StoreFull if there is no room for the rows and their later outcomes, and Moved if the counter of
        ``fence`` has changed. Earlier rows of the call may be stored then.
        """

    async def read_fence(self, name: str, *, advance: bool = False) -> InsertFence:
        """Return a counter. With ``advance``, first give it a new value, which shuts out all earlier fences."""

    async def get(self, keys: Sequence[RowKey]) -> list[StoredRow | None]:
        """Return the row of each key."""

    async def exchange(
        self, changes: Sequence[Change], wants: Sequence[Want] = (), claim: TaskClaim | None = None,
        turns: Mapping[str, bytes] | None = None,
    ) -> Exchanged:  # fmt: skip
        """Make the changes, and then claim waiting rows, usually in one commit. This works in a full store too.

        Each change takes effect or is refused by itself, and no two of them have the same row. Two workers never claim
        one row. ``turns`` has a short value for some tasks, which is stored for :attr:`Survey.turns` and may get lost.
        """

    async def survey(self, tasks: Collection[str], start: tuple[int, str] | None, limit: int) -> Survey:
        """Return up to ``limit`` lanes of these tasks, from the priority and group ``start`` on."""

    async def peek(self, lanes: Sequence[TaskLane], count: int) -> list[list[float]]:
        """Return the ``due`` of the first ``count`` rows of each lane. This is only a hint, and needs no standby."""

    async def wait_for_rows(self, tasks: Collection[str], since: Mark) -> News:
        """Return when a row of one of these tasks has become waiting after a mark, or sometimes without a reason.

        The driver listens only while somebody waits, or shortly after, so a busy worker pays nothing for new rows.
        """

    async def find_due(self, index: TimeIndex, until: float, limit: int) -> tuple[list[StoredRow], float | None, Mark]:
        """Return up to ``limit`` rows whose time is at most ``until``, the earliest first, and the next row's time."""

    async def wait_for_times(self, since: Mark) -> None:
        """Return when a row has got a new ``wake_at`` after a mark, or sometimes without a reason."""

    async def find_executing(self, worker: str | None = None) -> list[StoredRow]:
        """Return the rows that a worker with this name has claimed, or those of all workers."""

    async def list_rows(
        self, task: str, status: Status | Literal["retrying"], *, after: tuple[float, str] | None, reverse: bool,
        limit: int,
    ) -> list[StoredRow]:  # fmt: skip
        """Return up to ``limit`` rows by ``(enqueued, id)``, from the position behind ``after`` on.

        The rows in the state "retrying" are ordered by ``(due, id)`` instead. Remnants may be listed.
        """

    async def count(self, now: float, *, with_ended: bool = False) -> dict[str, Counts]:
        """Count the rows of each task, without remnants. Completed and canceled rows count only ``with_ended``."""

    def read_all(self) -> AsyncIterator[list[StoredRow]]:
        """Yield all rows in pages, as for an export."""

    async def clear(self) -> None:
        """Erase all rows, and all else that this store keeps for the app's tasks."""

    async def close(self) -> None:
        """Release what this object holds."""
