"""Counts the stuck runs of an app for its health. This works on any worker, even without the workflow's code."""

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


class _Started(msgspec.Struct):
    started: float


async def count_stuck_runs(table: Table, runtime: Runtime) -> dict[str, WorkCount | str]:
    """Return the count of stuck runs for each workflow, or why it is unknown. A run's age counts from its start."""
    return {workflow: await _count(workflow, runtime) for workflow in workflows_of(table)}


async def _count(workflow: str, runtime: Runtime) -> WorkCount | str:
    query = Query.of((workflow, "by_status", 1), [encode_part("stuck")], b"", b"", False)
    try:
        count: int = await runtime.search(Count(query), int)
        hits = (await runtime.search(Find(query, 1), Page)).hits if count else []
    except QuorateError as error:
        return str(error)
    ages = [runtime.clock.now() - msgspec.msgpack.decode(hit.value, type=_Started).started for hit in hits]
    return WorkCount(count, max([0.0, *ages]))
