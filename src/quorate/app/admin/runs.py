"""Lists and counts workflow runs for operators. ``workflows/control.py`` reads and changes a single run."""

from __future__ import annotations

from typing import Any, Final, get_args

import msgspec

from quorate.app.admin.connection import Admin, listed
from quorate.app.admin.indexes import Search, count_matches, find_matches
from quorate.app.values.json import from_json, parse_json
from quorate.app.workflows.control import RunControl, workflows_of
from quorate.app.workflows.journal import Status, WorkflowStatus, to_datetime
from quorate.errors import InvalidArgument

__all__ = ["STATUSES", "control_runs", "count_runs", "describe_status", "list_runs", "parse_signal", "to_document"]

STATUSES: Final = ("stuck", *(status for status in get_args(Status) if status != "stuck"))
"""Stuck runs come first, because they need an operator."""


def control_runs(admin: Admin) -> RunControl:
    """Return the runs of an app. Call ``admin.check_may_write()`` before a change."""
    return RunControl(admin.name, admin.caller(), admin.table, admin.timeout)


def describe_status(run: WorkflowStatus) -> str:
    """Return why a run is stuck or has failed, or what it waits for."""
    parts = [
        f"{run.line}: {run.reason}" if run.line else run.reason,
        "a cancel was requested" if run.is_canceling else "",
        f"waits for {', '.join(run.waits)}" if run.waits and run.status == "running" else "",
    ]
    return "; ".join(filter(None, parts))


def to_document(report: object) -> Any:
    """Return statuses or a report as JSON data. A float that JSON lacks, such as NaN, becomes null."""
    return msgspec.json.decode(msgspec.json.encode(report))


def parse_signal(name: str, value: bytes) -> msgspec.Raw:
    """Return the value of a signal that the operator typed as JSON. Raises InvalidArgument."""
    if not name.isidentifier():
        raise InvalidArgument(f"invalid signal {name!r}: expected the name of a q.Signal of the workflow")
    return msgspec.Raw(from_json(parse_json(value)))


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
