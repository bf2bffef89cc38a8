"""The runs of workflows as operators find them. ``workflows/control.py`` reads and changes a single run."""

from __future__ import annotations

from typing import Any, get_args

from quorate.app.admin.connection import Admin, listed
from quorate.app.admin.indexes import Search, count_matches, find_matches
from quorate.app.workflows.control import RunControl, workflows_of
from quorate.app.workflows.journal import Status, WorkflowStatus, to_datetime
from quorate.errors import InvalidArgument

__all__ = ["control_runs", "count_runs", "list_runs"]


def control_runs(admin: Admin) -> RunControl:
    """Return the runs of an app. Call ``admin.check_may_write()`` before a change."""
    return RunControl(admin.name, admin.caller(), admin.table, admin.timeout)


def _search(admin: Admin, workflow: str, status: str | None, reverse: bool = False) -> Search:
    if workflow not in (known := workflows_of(admin.table)):
        raise InvalidArgument(f"no worker hosts a workflow {workflow!r}: expected one of {listed(known)}")
    if status is not None and status not in get_args(Status):
        raise InvalidArgument(f"invalid status {status!r}: expected one of {', '.join(get_args(Status))}")
    return Search(workflow, "by_status", () if status is None else (status,), reverse=reverse)


async def count_runs(admin: Admin, workflow: str, status: str | None = None) -> int:
    """Return the number of runs of a workflow, or of those with one status."""
    return await count_matches(admin, _search(admin, workflow, status))


async def list_runs(
    admin: Admin, workflow: str, status: str | None, *, after: str | None = None, limit: int = 100,
    reverse: bool = False,
) -> tuple[list[WorkflowStatus], str | None]:  # fmt: skip
    """Return a page of runs by status and start time, and the ``after`` of the next page if there is one."""
    page = await find_matches(admin, _search(admin, workflow, status, reverse), after, limit)
    return [_status_of(workflow, match["key"], match["value"]) for match in page["matches"]], page["next"]


def _status_of(workflow: str, id: str, record: dict[str, Any]) -> WorkflowStatus:
    ended = to_datetime(record["ended"]) if "ended" in record else None
    return WorkflowStatus(
        workflow, id, record["status"], to_datetime(record["started"]), ended, record.get("steps", 0),
        "cancel" in record and ended is None, tuple(wait["name"] for wait in record.get("waits", ())),
        record.get("reason", ""), record.get("line", ""),
    )  # fmt: skip
