"""Reads and changes the rows of tasks for operators. Rows have no owner, so any process with the store can do that.

A command that can open the store has a desk of its own, and any other asks that of a worker. A change to a task that
some worker declares is not made here: it is a call to that worker, so that middleware sees it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, final

from msgspec.structs import replace

from quorate.aio import Client
from quorate.app.admin.task_requests import (
    ChangeTask,
    CountTasks,
    DeskRequest,
    EraseTasks,
    ListTasks,
    ReadResult,
    ReadTask,
    TaskPage,
)
from quorate.app.history.eraser import RESUMED, ROUNDING_SECONDS, ROW_REMAINS, UNDELIVERED
from quorate.app.history.requests import FindNeeded
from quorate.app.placement.table import Table
from quorate.app.tasks import remnants, transitions
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.engine import UNKNOWN_RETENTIONS
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.app.tasks.row import RowKey, TaskRow, encode_row
from quorate.app.tasks.stores.interface import Change
from quorate.errors import NoSuchRun

__all__ = ["TaskDesk"]

PAGE_BYTES: Final = 512 << 10
"""A page of more than one row has at most this size, so that it fits into a worker's answer."""

_STATUS_OF: Final = {"delayed": "queued", "waiting": "running", "executing": "running", "retrying": "running"}
_NEEDS_WORKER: Final = "only a worker can tell whether an outbox would start it again: start one"


@final
class TaskDesk:
    """``client`` is in the app's namespace. Only a worker has ``find_needed``; see ``tasks/erasure.py``."""

    def __init__(
        self, client: Client, table: Table, editor: RowEditor, now: Callable[[], float],
        find_needed: FindNeeded | None = None,
    ) -> None:  # fmt: skip
        self._client, self._table = client, table
        self._store, self._editor = editor.store, editor
        self._now, self._find_needed = now, find_needed

    async def serve(self, request: DeskRequest) -> Any:
        """Answer a request. Raises the errors of the store, and those of a change."""
        match request:
            case ListTasks():
                return await self._list(request)
            case ReadTask(task, id):
                row = await self._get((task, id))
                return row and _without_result(row)
            case ReadResult(task, id, incarnation):
                row = await self._get((task, id))
                return row.entry.value if row and row.entry and row.incarnation == incarnation else b""
            case CountTasks(with_ended):
                return await self._count(with_ended)
            case ChangeTask():
                return await self._change(request)
            case EraseTasks():
                return await self._erase(request)

    async def _list(self, request: ListTasks) -> TaskPage:
        rows, size = await self._read_rows(request), 0
        page = TaskPage([], request.position_of(rows[-1]) if rows and len(rows) == request.limit else None)
        for row in (_without_result(row) for row in rows if not row.is_erased):
            if (size := size + len(encode_row(row))) > PAGE_BYTES and page.rows:
                return TaskPage(page.rows, request.position_of(page.rows[-1]))
            page.rows.append(row)
        return page

    async def _read_rows(self, request: ListTasks) -> list[TaskRow]:
        task, after, reverse, limit = request.task, request.after, request.reverse, request.limit
        if request.among != "executing":
            page = await self._store.list_rows(task, request.among, after=after, reverse=reverse, limit=limit)
            return [stored.row for stored in page]
        rows = {request.position_of(row): row for row, _ in await self._store.find_executing() if row.task == task}
        rest = (position for position in rows if after is None or (position < after if reverse else position > after))
        return [rows[position] for position in sorted(rest, reverse=reverse)[:limit]]

    async def _get(self, key: RowKey) -> TaskRow | None:
        [stored] = await self._store.get([key])
        return None if stored is None or stored.row.is_erased else stored.row

    async def _count(self, with_ended: bool) -> dict[str, dict[str, int]]:
        counts: dict[str, Counter[str]] = {}
        for task, own in (await self._store.count(0.0, with_ended=with_ended)).items():  # none is due at time 0
            for state, count in own.by_state.items():
                counts.setdefault(task, Counter())[_STATUS_OF.get(state, state)] += count
        return {task: dict(own) for task, own in counts.items()}

    async def _change(self, request: ChangeTask) -> None:
        entry = (await read_workflows_and_tasks(self._client, self._table)).entries.get(request.task)
        retentions = (entry and entry.retentions) or UNKNOWN_RETENTIONS

        def decide(row: TaskRow) -> TaskRow:
            if row.is_erased:
                return row
            if request.action == "cancel":
                return transitions.cancel(row, "request", self._now(), retentions)
            if request.action == "end":
                return transitions.terminate(row, self._now(), retentions)
            return transitions.resume(row, request.from_step, request.deadline, self._now(), retentions)

        if (row := await self._editor.update((request.task, request.id), decide)) is None or row.is_erased:
            raise NoSuchRun(f"{request.task} {request.id!r} does not exist: check the id")

    async def _erase(self, request: EraseTasks) -> dict[str, str]:
        keys, spared, changes = [(request.task, id) for id in request.ends], {}, []
        runs = [stored for stored in await self._store.get(keys) if stored and not stored.row.is_erased]
        # An operator may erase a run that a step could start again, as for a workflow. An outbox must not repeat it.
        from_outboxes = [replace(row, origin=None) for row, _ in runs if row.source]
        needed = {row.key for row in from_outboxes}
        if self._find_needed is not None and from_outboxes:
            needed = await self._find_needed(from_outboxes)
        for stored in runs:
            row = stored.row
            if row.ended is None or abs(row.ended - request.ends[row.id]) > ROUNDING_SECONDS:
                spared[row.id] = RESUMED
            elif row.parents:
                spared[row.id] = UNDELIVERED
            elif row.key in needed:
                spared[row.id] = _NEEDS_WORKER if self._find_needed is None else ROW_REMAINS
            else:
                changes.append(Change(stored, remnants.erase(row, self._now())))
        results = zip(changes, await self._editor.apply(changes) if changes else (), strict=True)
        if changed := {old.row.id: request.ends[old.row.id] for (old, _), is_applied in results if not is_applied}:
            spared |= await self._erase(EraseTasks(request.task, changed))
        return spared


def _without_result(row: TaskRow) -> TaskRow:
    """Leave out the result, which together with the input may be too large for a worker's answer."""
    return row if row.entry is None or not row.entry.value else replace(row, entry=replace(row.entry, value=b""))
