"""Counts an app's stuck runs for the health report. This works on any worker, even without the workflow's code."""

from __future__ import annotations

import msgspec

from quorate.app.health.status import WorkCount
from quorate.app.model.context import Runtime
from quorate.app.model.search import Count, Find, Page, Query
from quorate.app.placement.table import Table
from quorate.app.values.terms import encode_part
from quorate.app.workflows.operations.control import workflows_of
from quorate.errors import QuorateError

__all__ = ["count_stuck_runs"]


class _RecordFields(msgspec.Struct):
    """The only field of a ``RunRecord`` that the count needs."""

    started: float


async def count_stuck_runs(table: Table, runtime: Runtime) -> dict[str, WorkCount | str]:
    """Return, for each workflow, how many runs are stuck and how long ago the oldest of them was started.

    If the search for a workflow's runs fails, its value is the text of the error.
    """
    return {workflow: await _count(workflow, runtime) for workflow in workflows_of(table)}


async def _count(workflow: str, runtime: Runtime) -> WorkCount | str:
    query = Query.of((workflow, "by_status", 1), [encode_part("stuck")], b"", b"", False)
    try:
        count: int = await runtime.search(Count(query), int)
        hits = (await runtime.search(Find(query, 1), Page)).hits if count else []
    except QuorateError as error:
        return str(error)
    ages = [runtime.clock.now() - msgspec.msgpack.decode(hit.value, type=_RecordFields).started for hit in hits]
    return WorkCount(count, max([0.0, *ages]))
