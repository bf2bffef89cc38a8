"""Measures the ended runs of workflows and tasks for the status and the health report."""

from __future__ import annotations

from typing import Final, Literal, cast

from quorate.app.common.batches import read_each
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.runs import Status
from quorate.app.core.records.tasks import TASK
from quorate.app.health.growth import StoreGrowth
from quorate.app.health.status import Backlog, HistorySize
from quorate.app.history.oldest import ERASABLE_STATUSES, decode_times, runs_with_status
from quorate.app.placement.table import Table
from quorate.app.state.base_store import BaseStore
from quorate.app.state.store import Address, IndexStore, Match
from quorate.app.tasks.row import TaskRow, encode_row
from quorate.app.tasks.stores.interface import TaskStore

__all__ = ["RUN_KEYS", "add_history_sizes", "add_history_starts", "add_task_history"]

SAMPLE_RUNS: Final = 8
SAMPLE_ROWS: Final = 1000
RUN_KEYS: Final = 3
"""The number of rows that every ended run has: its head, its status in the index, and the reminder of its erasure."""
TASK_KEYS: Final = 4
"""The number of keys of an ended task: its row, its status in the index, and up to two times of erasure."""
_ENDED: Final[tuple[Literal["completed", "canceled", "failed"], ...]] = (*ERASABLE_STATUSES, "failed")
ROW_BYTES: Final = 120
"""The approximate size of a row without its value."""


async def add_history_starts(table: Table, store: IndexStore, backlog: dict[str, Backlog]) -> None:
    """For each workflow with ``min_retention``, add the end time of its oldest completed or canceled run."""

    async def add(workflow: str) -> None:
        ends = []
        for status in ERASABLE_STATUSES:
            matches, _ = await store.search(runs_with_status(workflow, status), SAMPLE_RUNS, False)
            ends += [times.ended for times in map(decode_times, matches) if times is not None]
        backlog[workflow].history_since = min(ends, default=None)

    workflows = {name for name, offer in table.offers() if offer.erases_early_for is not None and offer.task is None}
    await read_each(sorted(workflows & backlog.keys()), add)


async def add_history_sizes(table: Table, store: IndexStore, growth: StoreGrowth, backlog: dict[str, Backlog]) -> None:
    """While the cluster's store is filling, add the size of each workflow's ended runs, even if it is undeclared."""

    async def add(workflow: str) -> None:
        sizes = [await _measure(store, workflow, status) for status in (*ERASABLE_STATUSES, "failed")]
        backlog[workflow].history = tuple(size for size in sizes if size is not None)

    await growth.check_usage()
    if growth.full or growth.filling:
        await read_each(sorted(table.index_rows.keys() & backlog.keys()), add)


async def add_task_history(
    table: Table, store: TaskStore, growth: StoreGrowth | None, backlog: dict[str, Backlog]
) -> None:
    """Add for tasks what the two functions above add for workflows. ``growth`` is None if the rows are in a table."""

    async def read_oldest(task: str, status: Status) -> list[TaskRow]:
        rows = await store.list_rows(task, status, after=None, reverse=False, limit=SAMPLE_RUNS)
        return [row for row, _ in rows if not row.is_erased]

    async def add_start(task: str) -> None:
        rows = [row for status in ERASABLE_STATUSES for row in await read_oldest(task, status)]
        backlog[task].history_since = min((row.ended for row in rows if row.ended is not None), default=None)

    async def add_sizes(task: str) -> None:
        for status in _ENDED:
            if (runs := counts[task].by_state.get(status)) and (rows := await read_oldest(task, status)):
                size = TASK_KEYS * ROW_BYTES + sum(len(encode_row(row)) for row in rows) // len(rows)
                backlog[task].history += (HistorySize(status, runs, runs * TASK_KEYS, runs * size),)

    offers = ((name, offer.task.retentions) for name, offer in table.offers() if offer.task is not None)
    tasks = {name for name, retentions in offers if retentions and retentions.min_retention is not None}
    await read_each(sorted(tasks & backlog.keys()), add_start)
    if growth is None or TASK not in table.declarations.values():
        return
    await growth.check_usage()
    if growth.full or growth.filling:
        counts = await store.count(0.0, with_ended=True)
        await read_each(sorted(counts.keys() & backlog.keys()), add_sizes)


async def _measure(store: IndexStore, workflow: str, status: str) -> HistorySize | None:
    rows = runs_with_status(workflow, status)
    matches, _ = await store.search(rows, SAMPLE_RUNS, False)
    samples = [await _measure_run(store, workflow, match) for match in matches if decode_times(match) is not None]
    if not samples:
        return None
    runs, _ = await store.count(rows)
    keys, size = (runs * sum(column) // len(samples) for column in zip(*samples, strict=True))
    return HistorySize(status, runs, keys, size)


async def _measure_run(store: IndexStore, workflow: str, match: Match) -> tuple[int, int]:
    """Return the number of keys and bytes that a run takes. Only the first page of a long journal is measured."""
    values = []
    if decode_head(match.head).generations:
        items, _ = await cast(BaseStore, store).scan_page(Address(workflow, 0, match.key), b"", b"\xff", SAMPLE_ROWS)
        values = [item.value or b"" for item in items]
    keys = RUN_KEYS + len(values)
    return keys, keys * ROW_BYTES + len(match.head) + sum(map(len, values))
