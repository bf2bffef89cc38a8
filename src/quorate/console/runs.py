"""What the page of runs shows. It counts nothing, because a count reads a row for each run, and the page is live."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from quorate.app.admin.connection import Admin
from quorate.app.admin.runs import STATUSES, control_runs, list_runs
from quorate.app.admin.state import Document
from quorate.app.workflows.control import workflows_of
from quorate.console.query import Query
from quorate.console.timeline import lay_out
from quorate.errors import InvalidArgument

__all__ = ["read_runs"]

PAGE_RUNS: Final = 50
OVERVIEW_RUNS: Final = 8
PAGE_STEPS: Final = 100


async def read_runs(admin: Admin, query: Query) -> Document:
    """Return one run, a page of the runs with one status, or the newest runs of each status."""
    workflows = workflows_of(admin.table)
    workflow = query.get("workflow") or next(iter(workflows), None)
    content: Document = {"workflows": workflows, "workflow": workflow, "statuses": STATUSES, "refusal": None}
    if workflow is None:
        return content
    if query.get("id"):
        try:
            return content | await _read_run(admin, workflow, query)
        except InvalidArgument as error:  # the form stays, so that the id can be corrected
            content["refusal"] = str(error)
    if status := query.get("status"):
        page = await list_runs(admin, workflow, status, after=query.get("after"), limit=PAGE_RUNS, reverse=True)
        return content | {"pages": {status: page}}
    reads = (list_runs(admin, workflow, status, limit=OVERVIEW_RUNS, reverse=True) for status in STATUSES)
    return content | {"pages": dict(zip(STATUSES, await asyncio.gather(*reads), strict=True))}


async def _read_run(admin: Admin, workflow: str, query: Query) -> Document:
    report = await control_runs(admin).report(workflow, query["id"])
    run, total = report.status, len(report.steps)
    end = min(query.integer("to"), total) if "to" in query else total  # the latest steps say what a run does now
    start = max(end - PAGE_STEPS, 0)
    now = time.time() if run.ended is None else run.ended.timestamp()
    timeline = lay_out(report.steps[start:end], run.started.timestamp(), now, is_linear="linear" in query)
    return {
        "report": report, "timeline": timeline, "now": now, "first": start, "last": end,
        "later": end + PAGE_STEPS if end + PAGE_STEPS < total else None,
    }  # fmt: skip
