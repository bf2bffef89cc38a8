"""Adds to an app's backlog the runs that need an operator: stuck tasks, and open runs whose code was deleted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.aio import Client
from quorate.app.common.batches import read_each
from quorate.app.core.records.tasks import TASK
from quorate.app.health.status import Backlog, WorkCount
from quorate.app.indexes.builds import watched_builds
from quorate.app.model.search import index_prefix
from quorate.app.placement.table import Table
from quorate.app.state.store import IndexRange, IndexStore, StateStore
from quorate.app.tasks.counting.census import count_open
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.values.terms import encode_part
from quorate.client.keys import prefix_end

__all__ = ["add_task_runs", "add_undeclared_workflows"]

_BY_STATUS: Final = index_prefix("by_status", 1)
_OPEN_RUNS: Final = _BY_STATUS + encode_part("queued"), prefix_end(_BY_STATUS)
"""The range of open runs in the index: the statuses queued, running and stuck sort last."""


async def add_task_runs(table: Table, store: TaskStore, now: Callable[[], float], backlog: dict[str, Backlog]) -> None:
    """Set ``stuck`` in the backlog of each task, or ``undeclared_runs`` if no worker declares the task any more."""
    if not (tasks := [name for name in backlog if table.declarations.get(name) == TASK]):
        return
    counts = await store.count(now())
    for task in tasks:
        piles, own = backlog[task], counts.get(task)
        if table.is_undeclared(task):
            piles.undeclared_runs = 0 if own is None else count_open(own)
            continue
        piles.stuck = WorkCount(0 if own is None else own.by_state.get("stuck", 0))
        if piles.stuck.count:
            for oldest, _ in await store.list_rows(task, "stuck", after=None, reverse=False, limit=1):
                piles.stuck.age = max(now() - oldest.enqueued, 0.0)


async def add_undeclared_workflows(
    client: Client, table: Table, store: StateStore, backlog: dict[str, Backlog]
) -> None:
    """Set ``undeclared_runs`` in the backlog of each workflow that no worker declares any more.

    The value is the number of open runs, or None if they cannot be counted.
    """

    async def count(name: str) -> int | None:
        builds = watched_builds(table, name)
        if isinstance(store, IndexStore) and builds is not None and "by_status" in builds.select("complete"):
            return (await store.count(IndexRange(name, "", *_OPEN_RUNS)))[0]
        return None if await store.keys(name, b"", 1) else 0

    if not (names := {name for name in backlog if table.is_undeclared(name) and table.declarations[name] != TASK}):
        return
    programs = await read_workflows_and_tasks(client, table)
    for name, open_runs in (await read_each(sorted(names & programs.entries.keys()), count)).items():
        backlog[name].undeclared_runs = open_runs
        if open_runs == 0:  # the remaining reminders would only erase ended runs
            backlog[name].overdue = WorkCount()
