"""Counts the tasks of an app in its stores. This needs neither a worker nor the app's code.

The outboxes are read first. So a task that leaves one during a count may be counted twice, but is not missed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.health.status import WorkCount
from quorate.app.placement.table import Table
from quorate.app.tasks.counting.figures import (
    COUNTED,
    RATE_SECONDS,
    Census,
    RunningAttempt,
    TaskCounts,
    longest_attempts,
)
from quorate.app.tasks.programs import Programs
from quorate.app.tasks.roster import is_unattended
from quorate.app.tasks.row import ENDED, TaskRow
from quorate.app.tasks.stores.interface import Counts, TaskStore
from quorate.errors import QuorateError

__all__ = ["MeasureOutbox", "count_open", "find_outboxes", "take_census"]

READ_SECONDS: Final = 200e-6
ROW_SECONDS: Final = 0.3e-6
"""A count's work is estimated as ``READ_SECONDS`` for each read, and this time for each counted row."""
TASK_READS: Final = 12
"""How many reads that estimate assumes for a task that has rows. It assumes one for each executing row."""

_NO_ROWS: Final = Counts({}, None)

type MeasureOutbox = Callable[[str], Awaitable[Mapping[str, WorkCount]]]
"""Returns the rows in the outbox of a database by their component, or raises QuorateError."""


def count_open(counts: Counts) -> int:
    """Return how many of a task's runs have not ended."""
    return sum(count for state, count in counts.by_state.items() if state not in ENDED)


def find_outboxes(table: Table) -> list[str]:
    """Return the names of the databases that have an outbox."""
    return sorted(name.removeprefix(RELAY_PREFIX) for name in table.declarations if name.startswith(RELAY_PREFIX))


async def take_census(
    table: Table, programs: Programs, store: TaskStore, measure_outbox: MeasureOutbox, now: float, service: str
) -> Census:
    """Count the tasks among ``programs``. ``service`` is the kind of the cluster. Raises the stores' errors."""
    incoming, gaps = await _count_incoming(table, measure_outbox)
    stored = await store.count(now)
    executing = []
    if any(counts.by_state.get("executing") for counts in stored.values()):
        executing = [one.row for one in await store.find_executing()]
    queues = {name: entry.queue for name, entry in programs.entries.items() if entry.queue is not None}
    tasks, attempts = {}, []
    for task in sorted(stored.keys() | (incoming.keys() & queues.keys())):
        counts, own = stored.get(task, _NO_ROWS), [row for row in executing if row.task == task]
        if task not in queues:
            if count := count_open(counts):
                gaps.append(
                    f"the task {task} is in no queue, because no worker has declared it: start one ({count:,} enqueued)"
                )
        elif own and is_unattended(table, task):
            tasks[task] = _describe(_as_waiting(counts, own), incoming.get(task, ()), now)
        else:
            tasks[task] = _describe(counts, incoming.get(task, ()), now)
            attempts += [
                RunningAttempt(row.claim.at, task, row.id, queues[task], row.claim.worker) for row in own if row.claim
            ]
    seconds_max = math.inf
    if service in ("quorate", "postgresql"):  # the others send each key that is counted
        rows = sum(getattr(counts, field) for counts in tasks.values() for field in COUNTED)
        seconds_max = READ_SECONDS * (TASK_READS * (len(stored) + 1) + len(executing)) + ROW_SECONDS * rows
    recent = {task: stored.get(task, _NO_ROWS).recent + counts.incoming for task, counts in tasks.items()}
    is_incoming_recent = all(pile.age <= RATE_SECONDS for piles in incoming.values() for pile in piles)
    return Census(
        now, programs, tasks, gaps, {}, seconds_max, recent if is_incoming_recent else None, longest_attempts(attempts)
    )


async def _count_incoming(table: Table, measure_outbox: MeasureOutbox) -> tuple[dict[str, list[WorkCount]], list[str]]:
    """Return the rows of each task in each outbox, and notes on what could not be counted."""
    piles: dict[str, list[WorkCount]] = {}
    gaps = []
    for database in find_outboxes(table):
        try:
            outbox = await measure_outbox(database)
        except QuorateError as error:
            gaps.append(f"the tasks in the outbox of the database {database} are not counted: {error}")
            continue
        for task, pile in outbox.items():
            piles.setdefault(task, []).append(pile)
            if pile.is_partial:
                gaps.append(f"only the first {pile.count:,} rows for {task} in the outbox are counted")
    return piles, gaps


def _as_waiting(counts: Counts, executing: Sequence[TaskRow]) -> Counts:
    """Count executing rows as waiting. Without a worker, nobody stores that they have lost theirs."""
    states = Counter(counts.by_state)
    states["waiting"] += states.pop("executing", 0)
    oldest_due = min(math.inf if counts.oldest_due is None else counts.oldest_due, *(row.due for row in executing))
    return counts._replace(by_state=states, oldest_due=oldest_due)


def _describe(counts: Counts, incoming: Sequence[WorkCount], now: float) -> TaskCounts:
    states = Counter(counts.by_state)
    return TaskCounts(
        sum(pile.count for pile in incoming), states["delayed"], states["waiting"], states["executing"],
        states["retrying"], states["failed"], states["stuck"],
        max([0.0 if counts.oldest_due is None else now - counts.oldest_due, 0.0, *(pile.age for pile in incoming)]),
    )  # fmt: skip
