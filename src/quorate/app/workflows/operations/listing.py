"""Implements ``app.runs()``, which lists the runs of a workflow from the indexes of its internal component."""

from __future__ import annotations

from typing import Any, final, get_args

from quorate.app.core.records.runs import RunRecord, Stage, Status
from quorate.app.limits.records import check_group
from quorate.app.model.index import Matches, check_limit
from quorate.app.model.listing import Listing
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.workflow import Workflow
from quorate.errors import InvalidArgument

__all__ = ["RunListing", "find_runs"]


@final
class RunListing(Listing[WorkflowStatus]):
    """The result of ``app.runs()``. Use ``async for``, or ``for`` in a plain ``def`` method."""

    def __init__(
        self, workflow: str, matches: Matches[str, RunRecord], group: str, stage: Stage | None, limit: int | None
    ) -> None:
        self._workflow = workflow
        self._matches = matches
        self._group = group
        self._stage = stage
        self._remaining = limit

    @property
    def cursor(self) -> str:
        """A string with which ``app.runs(cursor=)`` continues after the last run returned, even in another process."""
        return self._matches.cursor

    async def aclose(self) -> None:
        """End the iteration early. Dropping the iterator does the same."""
        await self._matches.aclose()

    async def __anext__(self) -> WorkflowStatus:
        while self._remaining != 0:
            id, record = await anext(self._matches)
            if self._group in ("", record.group) and (
                self._stage is None or (record.status, record.stage) == ("running", self._stage)
            ):
                if self._remaining is not None:
                    self._remaining -= 1
                return WorkflowStatus.of(self._workflow, id, record)
        raise StopAsyncIteration

    def __repr__(self) -> str:
        return f"<Runs of {self._workflow}>"


def find_runs(
    cls: type[Workflow[Any, Any]], *, status: Status | None, group: str | None, reverse: bool, limit: int | None,
    cursor: str | None, stage: Stage | None = None,
) -> RunListing:  # fmt: skip
    """See :meth:`App.runs`."""
    definition = vars(cls).get("__quorate__") if isinstance(cls, type) and issubclass(cls, Workflow) else None
    if definition is None:
        raise InvalidArgument(f"invalid workflow {cls!r}: expected a class that is decorated with @app.workflow")
    if status is not None and status not in get_args(Status):
        raise InvalidArgument(f"invalid status={status!r}: expected one of {', '.join(get_args(Status))}")
    if stage is not None and stage not in get_args(Stage):
        raise InvalidArgument(f"invalid stage={stage!r}: expected one of {', '.join(get_args(Stage))}")
    check_limit(limit)
    if stage is not None and status is None:
        status = "queued" if stage == "delayed" else "running"

    group_name = check_group(group)
    has_index = group_name and "by_group" in definition.indexes
    index, prefix = (
        (definition.cls.by_group, [group_name, status]) if has_index else (definition.cls.by_status, [status])
    )
    # Without an index by group, the search also returns runs of other groups, which must not count toward ``limit``.
    rows_max = None if stage or (group_name and not has_index) else limit
    matches = index.find(*filter(None, prefix), reverse=reverse, limit=rows_max, cursor=cursor)
    return RunListing(definition.name, matches, group_name, stage, limit)
