"""Counts an app's stuck runs for the health report. This works on any worker, even without the workflow's code."""

from __future__ import annotations

import time

import msgspec

from quorate.app.common.batches import read_each
from quorate.app.core.records.runs import RunRecord
from quorate.app.health.status import WorkCount
from quorate.app.indexes.builds import watched_builds
from quorate.app.indexes.client import READY_SECONDS
from quorate.app.model.context import Runtime
from quorate.app.model.search import Count, Find, Page, Query
from quorate.app.placement.table import Table
from quorate.app.values.terms import encode_part
from quorate.app.workflows.journal.records import enqueue_time
from quorate.app.workflows.operations.control import workflows_of
from quorate.errors import QuorateError

__all__ = ["count_stuck_runs"]


async def count_stuck_runs(table: Table, runtime: Runtime) -> dict[str, WorkCount | str]:
    """Return, for each workflow, how many runs are stuck and how long ago the oldest of them was enqueued.

    If the search for a workflow's runs fails, its value is the text of the error.
    """
    began = time.monotonic()

    async def count(workflow: str) -> WorkCount | str:
        # A search waits for an index that is not complete. Those waits must not add up over a thousand workflows.
        if time.monotonic() - began >= READY_SECONDS or table.explain_no_host(workflow):
            builds = watched_builds(table, workflow)
            if builds is None or "by_status" not in builds.select("complete"):
                return table.explain_no_host(workflow) or "the index of its runs is not complete yet"
        return await _count(workflow, runtime)

    tasks = {name for name, offer in table.offers() if offer.task is not None}
    return await read_each([name for name in workflows_of(table) if name not in tasks], count)


async def _count(workflow: str, runtime: Runtime) -> WorkCount | str:
    query = Query.of((workflow, "by_status", 1), [encode_part("stuck")], b"", b"", False)
    try:
        count: int = await runtime.search(Count(query), int)
        hits = (await runtime.search(Find(query, 1), Page)).hits if count else []
    except QuorateError as error:
        return str(error)
    ages = [runtime.clock.now() - enqueue_time(msgspec.msgpack.decode(hit.value, type=RunRecord)) for hit in hits]
    return WorkCount(count, max([0.0, *ages]))
