"""Implements ``app.runs()`` for a task. A worker reads the pages, so the caller needs no access to the store."""

from __future__ import annotations

import base64
from collections import deque
from typing import Any, Final, final, get_args

import msgspec

from quorate.app.common.durations import CALL_TIMEOUT
from quorate.app.core.records.runs import Stage, Status
from quorate.app.model.context import current
from quorate.app.model.definition import Definition
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.operations.listing import RunListing, check_conditions, find_workflow_runs
from quorate.app.workflows.replay.replay import RunContext
from quorate.app.workflows.workflow import Workflow
from quorate.errors import InvalidArgument

__all__ = ["find_runs"]

PAGE_ROWS: Final = 128


class _Position(msgspec.Struct, frozen=True, array_like=True):
    """How far a listing has come. A cursor is its encoded form."""

    conditions: tuple[str, Status | None, bool]
    """The task, the status that was asked for, and whether the order is reversed."""
    status: Status
    after: tuple[float, str] | None = None


@final
class _TaskListing(RunListing):
    def __init__(
        self, definition: Definition, position: _Position, group: str, stage: Stage | None, limit: int | None
    ) -> None:
        self._definition, self._group, self._stage, self._remaining = definition, group, stage, limit
        self._position = position
        self._unread: _Position | None = position
        self._page: deque[tuple[float, WorkflowStatus]] = deque()

    @property
    def cursor(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self._position)).decode().rstrip("=")

    async def aclose(self) -> None:
        self._remaining = 0

    async def __anext__(self) -> WorkflowStatus:
        while self._remaining != 0 and (self._page or self._unread is not None):
            if not self._page:
                await self._read_page()
                continue
            enqueued, run = self._page.popleft()
            self._position = _Position(self._position.conditions, run.status, (enqueued, run.id))
            if self._group in ("", run.group) and self._stage in (None, run.stage):
                self._remaining = self._remaining and self._remaining - 1
                return run
        raise StopAsyncIteration

    async def _read_page(self) -> None:
        assert self._unread is not None, "a page remains"
        if isinstance(context := current.get(), RunContext):
            await context.replay._refuse_call()
        conditions, status, after = msgspec.structs.astuple(self._unread)
        _, wanted, reverse = conditions
        is_filtered = self._group or self._stage or self._remaining is None
        count = PAGE_ROWS if is_filtered else min(self._remaining or 1, PAGE_ROWS)
        runs, after = await self._definition.reference("", CALL_TIMEOUT).list_rows(status, after, reverse, count)
        self._page.extend(runs)
        if after is not None:
            self._unread = _Position(conditions, status, after)
        else:
            statuses = _statuses_of(wanted, reverse)
            self._unread = next((_Position(conditions, one) for one in statuses[statuses.index(status) + 1 :]), None)

    def __repr__(self) -> str:
        return f"<Runs of {self._definition.name}>"


def _statuses_of(wanted: Status | None, reverse: bool) -> list[Status]:
    return [wanted] if wanted else sorted(get_args(Status), reverse=reverse)


def find_runs(
    cls: type[Workflow[Any, Any]], *, status: Status | None, group: str | None, reverse: bool, limit: int | None,
    cursor: str | None, stage: Stage | None = None,
) -> RunListing:  # fmt: skip
    """See :meth:`App.runs`. ``cls`` is a workflow, or that of a task."""
    definition, group_name = check_conditions(cls, status, group, limit)
    if stage is not None and stage not in get_args(Stage):
        raise InvalidArgument(f"invalid stage={stage!r}: expected one of {', '.join(get_args(Stage))}")
    if not definition.is_task:  # no run of a workflow has a stage
        return find_workflow_runs(definition, status, group_name, reverse, 0 if stage else limit, cursor)
    if stage is not None and status is None:
        status = "queued" if stage == "delayed" else "running"
    position = _Position((definition.name, status, bool(reverse)), _statuses_of(status, bool(reverse))[0])
    return _TaskListing(definition, position if cursor is None else _decode(cursor, position), group_name, stage, limit)


def _decode(cursor: str, first: _Position) -> _Position:
    try:
        position = msgspec.msgpack.decode(base64.urlsafe_b64decode(cursor + "=="), type=_Position)
    except ValueError, TypeError, msgspec.DecodeError:
        position = None
    if (
        position is None
        or position.conditions != first.conditions
        or first.conditions[1] not in (None, position.status)
    ):
        raise InvalidArgument(f"invalid cursor={cursor!r}: pass the cursor of a listing with the same conditions")
    return position
