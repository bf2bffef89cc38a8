"""Counts the open runs of the workflows and tasks that were deleted from the code, for the health of their app."""

from __future__ import annotations

from typing import Final

from quorate.aio import Client
from quorate.app.common.batches import read_each
from quorate.app.health.status import Backlog, WorkCount
from quorate.app.indexes.builds import watched_builds
from quorate.app.model.search import index_prefix
from quorate.app.placement.table import Table
from quorate.app.state.store import IndexRange, IndexStore, StateStore
from quorate.app.tasks.dispatch.reader import QUEUED_RUNS
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.client.keys import prefix_end

__all__ = ["add_undeclared_runs"]

_OPEN_RUNS: Final = QUEUED_RUNS, prefix_end(index_prefix("by_status", 1))
"""The range of open runs in the index: the statuses queued, running and stuck sort last."""


async def add_undeclared_runs(client: Client, table: Table, store: StateStore, backlog: dict[str, Backlog]) -> None:
    """Set ``undeclared_runs`` in the backlog of each workflow or task that no worker declares any more.

    The value is the number of open runs, or None if they cannot be counted. Raises the errors of the cluster and of the
    store.
    """

    async def count(name: str) -> int | None:
        builds = watched_builds(table, name)
        if isinstance(store, IndexStore) and builds is not None and "by_status" in builds.select("complete"):
            return (await store.count(IndexRange(name, "", *_OPEN_RUNS)))[0]
        return None if await store.keys(name, b"", 1) else 0

    if not (names := set(filter(table.is_undeclared, backlog))):
        return
    programs = await read_workflows_and_tasks(client, table)
    for name, open_runs in (await read_each(sorted(names & programs.entries.keys()), count)).items():
        backlog[name].undeclared_runs = open_runs
        if open_runs == 0:  # the remaining reminders would only erase ended runs
            backlog[name].overdue = WorkCount()
