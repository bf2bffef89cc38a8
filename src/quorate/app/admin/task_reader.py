"""An operator's access to the rows of tasks: through a desk in this process if it has one, or else through a worker's.

A search treats the lists of a task as one index. A *position* in it is the name of a list, a time and an id.
"""

from __future__ import annotations

import struct
import time
from collections.abc import AsyncIterator
from typing import Any, Final, cast, final

from msgspec.structs import replace

from quorate.app.admin.connection import Admin, NoWorker
from quorate.app.admin.task_desk import TaskDesk
from quorate.app.admin.task_requests import (
    Among,
    ChangeTask,
    CountTasks,
    DeskRequest,
    EraseTasks,
    ListTasks,
    ReadResult,
    ReadTask,
    TaskPage,
)
from quorate.app.tasks.row import TaskRow
from quorate.errors import InvalidArgument, NoSuchRun, QuorateError, Unreachable

__all__ = ["TaskReader", "range_of"]

PAGE_ROWS: Final = 256
RETRY_SECONDS: Final = 0.1

_TIME: Final = struct.Struct(">d")
"""The bytes of positive times sort as the times do."""


def range_of(among: str, since: float | None = None, before: float | None = None) -> tuple[bytes, bytes]:
    """Return the first position of a part of a list, and the one behind it."""
    start = _encode(among, (max(since, 0.0), "")) if since is not None else f"{among}/".encode()
    return start, _encode(among, (max(before, 0.0), "")) if before is not None else f"{among}0".encode()


def _encode(among: str, position: tuple[float, str]) -> bytes:
    return b"%b/%b%b" % (among.encode(), _TIME.pack(position[0]), position[1].encode())


def _decode(bound: bytes) -> tuple[float, str] | None:
    if not (rest := bound.partition(b"/")[2]):
        return None
    try:
        return _TIME.unpack(rest[: _TIME.size])[0], rest[_TIME.size :].decode()
    except struct.error, UnicodeDecodeError:
        raise InvalidArgument("invalid cursor: pass the cursor of a list of runs") from None


@final
class TaskReader:
    """All methods raise the errors of the store, and NoWorker."""

    def __init__(self, admin: Admin, desk: TaskDesk | None) -> None:
        self._admin, self._desk = admin, desk

    async def _ask[T](self, request: DeskRequest, result: type[T]) -> T:
        if self._desk is None:
            return await self._admin.ask_any(request, result)
        return cast(T, await self._desk.serve(request))

    async def count(self, *, with_ended: bool = False) -> dict[str, dict[str, int]]:
        """See :class:`CountTasks`."""
        return await self._ask(CountTasks(with_ended), dict[str, dict[str, int]])

    async def search(
        self, task: str, start: bytes, end: bytes, limit: int, reverse: bool
    ) -> tuple[dict[bytes, TaskRow], bytes | None]:
        """Return the first rows in a range by their positions, and the last position read if more may follow."""
        if start >= end:
            return {}, None
        among = cast(Among, start.partition(b"/")[0].decode())
        after = _decode(end if reverse else start)
        if after is not None and not reverse:  # a range that continues a search begins at the last position and a zero
            after = after[0], after[1].removesuffix("\0")
        request = ListTasks(task, among, limit, after, reverse)
        page = await self._ask(request, TaskPage)
        rows = {_encode(among, request.position_of(row)): row for row in page.rows}
        last = None if page.last is None else _encode(among, page.last)
        rows = {position: row for position, row in rows.items() if start <= position < end}
        return rows, last if last is not None and start <= last < end else None

    async def read_open(self, task: str) -> AsyncIterator[TaskRow]:
        """Yield the rows of a task that have not ended."""
        for status in "queued", "running", "stuck":
            request: ListTasks | None = ListTasks(task, status, PAGE_ROWS)
            while request is not None:
                page = await self._ask(request, TaskPage)
                for row in page.rows:
                    yield row
                request = None if page.last is None else replace(request, after=page.last)

    async def find(self, task: str, id: str) -> TaskRow | None:
        """Return a row without its result, or None."""
        row: TaskRow | None = await self._ask(ReadTask(task, id), cast(Any, TaskRow | None))
        return row

    async def read(self, task: str, id: str) -> TaskRow:
        """Return a row without its result. Raises NoSuchRun."""
        if (row := await self.find(task, id)) is None:
            raise NoSuchRun(f"{task} {id!r} does not exist: check the id")
        return row

    async def add_result(self, row: TaskRow) -> TaskRow:
        """Return a row with its result. Raises NoSuchRun."""
        if row.state != "completed" or row.entry is None:
            return row
        if not (value := await self._ask(ReadResult(row.task, row.id, row.incarnation), bytes)):
            raise NoSuchRun(f"{row.task} {row.id!r} has just been erased")
        return replace(row, entry=replace(row.entry, value=value))

    async def change(self, request: ChangeTask) -> None:
        """Change a run. Raises NoSuchRun, RunEnded or InvalidArgument if that is not possible."""
        await (self._ask_to_change(request, object) if self._desk is None else self._desk.serve(request))

    async def erase(self, request: EraseTasks) -> dict[str, str]:
        """See :class:`EraseTasks`. A worker is asked if one runs, because it can look into the outboxes."""
        ask = self._ask_to_change if self._admin.table.workers else self._ask
        return await ask(request, dict[str, str])

    async def _ask_to_change[T](self, request: DeskRequest, result: type[T]) -> T:
        """Send a change to any worker. Retry only if it certainly was not made."""
        admin, deadline = self._admin, time.monotonic() + self._admin.timeout
        refusal: QuorateError = NoWorker("the last worker has stopped: repeat this")
        while admin.table.workers and time.monotonic() < deadline:
            for worker in admin.workers():
                try:
                    return await admin.ask(worker, request, result, admin.timeout)
                except Unreachable as error:
                    refusal = error
            await admin.watcher.change(RETRY_SECONDS)
        raise refusal
