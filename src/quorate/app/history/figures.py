"""Measures the ended runs of workflows for the status, the health report and the admission of new tasks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, cast

from quorate.app.common.batches import read_each
from quorate.app.core.records.head import decode_head
from quorate.app.health.growth import StoreGrowth
from quorate.app.health.status import Backlog, HistorySize
from quorate.app.history.oldest import ERASABLE_STATUSES, decode_times, runs_with_status
from quorate.app.placement.table import Table
from quorate.app.state.base_store import BaseStore
from quorate.app.state.store import Address, IndexStore, Match
from quorate.app.workflows.replay.program import Program

__all__ = ["RUN_KEYS", "add_history_sizes", "add_history_starts", "count_erasable_runs"]

SAMPLE_RUNS: Final = 8
SAMPLE_ROWS: Final = 1000
RUN_KEYS: Final = 3
"""The number of rows that every ended run has: its head, its status in the index, and the reminder of its erasure."""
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

    workflows = {name for name, offer in table.offers() if offer.erases_early_for is not None}
    await read_each(sorted(workflows & backlog.keys()), add)


async def add_history_sizes(table: Table, store: IndexStore, growth: StoreGrowth, backlog: dict[str, Backlog]) -> None:
    """While the cluster's store is filling, add the size of each workflow's ended runs, even if it is undeclared."""

    async def add(workflow: str) -> None:
        sizes = [await _measure(store, workflow, status) for status in (*ERASABLE_STATUSES, "failed")]
        backlog[workflow].history = tuple(size for size in sizes if size is not None)

    await growth.check_usage()
    if growth.full or growth.filling:
        await read_each(sorted(table.index_rows.keys() & backlog.keys()), add)


async def count_erasable_runs(store: IndexStore, programs: Sequence[Program], now: Callable[[], float]) -> int:
    """Count the completed and canceled runs that are older than their ``min_retention``.

    A run's age is measured from its start here, not from its end, because the index has only start times.
    """
    cutoffs = {program.name: now() - program.min_retention for program in programs if program.min_retention is not None}

    async def count(workflow: str) -> int:
        ranges = [runs_with_status(workflow, status, cutoffs[workflow]) for status in ERASABLE_STATUSES]
        return sum([(await store.count(rows))[0] for rows in ranges])

    return sum((await read_each(cutoffs, count)).values()) if cutoffs else 0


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
