"""Implements ``app.runs()``, which lists the runs of a workflow from the indexes of its internal component."""

from __future__ import annotations

import abc
from typing import Any, final, get_args

from quorate.app.core.records.runs import RunRecord, Status
from quorate.app.limits.records import check_group
from quorate.app.model.definition import Definition
from quorate.app.model.index import Matches, check_limit
from quorate.app.model.listing import Listing
from quorate.app.workflows.journal.records import WorkflowStatus
from quorate.app.workflows.workflow import Workflow
from quorate.errors import InvalidArgument

__all__ = ["RunListing", "check_conditions", "find_workflow_runs"]


class RunListing(Listing[WorkflowStatus]):
    """The result of ``app.runs()``. Use ``async for``, or ``for`` in a plain ``def`` method."""

    @property
    @abc.abstractmethod
    def cursor(self) -> str:
        """A string with which ``app.runs(cursor=)`` continues after the last run returned, even in another process."""

    @abc.abstractmethod
    async def aclose(self) -> None:
        """End the iteration early. Dropping the iterator does the same."""


@final
class _IndexListing(RunListing):
    def __init__(self, workflow: str, matches: Matches[str, RunRecord], group: str, limit: int | None) -> None:
        self._workflow = workflow
        self._matches = matches
        self._group = group
        self._remaining = limit

    @property
    def cursor(self) -> str:
        return self._matches.cursor

    async def aclose(self) -> None:
        await self._matches.aclose()

    async def __anext__(self) -> WorkflowStatus:
        while self._remaining != 0:
            id, record = await anext(self._matches)
            if self._group in ("", record.group):
                if self._remaining is not None:
                    self._remaining -= 1
                return WorkflowStatus.of(self._workflow, id, record)
        raise StopAsyncIteration

    def __repr__(self) -> str:
        return f"<Runs of {self._workflow}>"


def check_conditions(
    cls: type[Workflow[Any, Any]], status: Status | None, group: str | None, limit: int | None
) -> tuple[Definition, str]:
    """Check the arguments of :meth:`App.runs`, and return the workflow's definition and the name of the group."""
    definition = vars(cls).get("__quorate__") if isinstance(cls, type) and issubclass(cls, Workflow) else None
    if definition is None:
        raise InvalidArgument(f"invalid workflow {cls!r}: expected a class that is decorated with @app.workflow")
    if status is not None and status not in get_args(Status):
        raise InvalidArgument(f"invalid status={status!r}: expected one of {', '.join(get_args(Status))}")
    check_limit(limit)
    return definition, check_group(group)


def find_workflow_runs(
    definition: Definition, status: Status | None, group: str, reverse: bool, limit: int | None, cursor: str | None
) -> RunListing:
    """See :meth:`App.runs`."""
    runs: Any = definition.cls
    has_index = group and "by_group" in definition.indexes
    index, prefix = (runs.by_group, [group, status]) if has_index else (runs.by_status, [status])
    # Without an index by group, the search also returns runs of other groups, which must not count toward ``limit``.
    rows_max = None if group and not has_index else limit
    matches = index.find(*filter(None, prefix), reverse=reverse, limit=rows_max, cursor=cursor)
    return _IndexListing(definition.name, matches, group, limit)
