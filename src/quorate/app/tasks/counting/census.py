"""Counts the tasks of an app in its stores. This needs neither a worker nor the app's code.

The reads follow the path of a task: rows of ``enqueue`` or of an outbox, the relays' messages, and then runs. So a task
that arrives during a count may be counted twice, but is not missed.
"""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol, final

import msgspec

from quorate.aio import Client
from quorate.app.common.batches import read_each
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.messages import StoredMessage
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.health.status import WorkCount
from quorate.app.indexes.builds import watched_builds
from quorate.app.model.search import index_prefix
from quorate.app.placement.clock_offsets import ClockOffsets
from quorate.app.placement.table import Table
from quorate.app.state.runs import record_of
from quorate.app.state.scan import PacedScan
from quorate.app.state.store import IndexRange, IndexStore, Match, StateStore
from quorate.app.tasks.counting.figures import COUNTED, RATE_SECONDS, Census, TaskCounts
from quorate.app.tasks.dispatch.reader import QUEUED_RUNS, RUNNING_RUNS
from quorate.app.tasks.dispatch.roster import is_unattended
from quorate.app.tasks.intake.lookups import count_enqueued
from quorate.app.tasks.programs import Programs
from quorate.app.values.terms import encode_part
from quorate.app.workflows.journal.backlog import DELAYED, RETRYING, WAITING, due_until, lane_of, time_of
from quorate.client.keys import prefix_end
from quorate.errors import QuorateError

__all__ = ["MeasureOutbox", "SearchableStore", "take_census"]

MESSAGES_MAX: Final = 20_000
MESSAGE_BYTES_MAX: Final = 16 << 20
"""Counting the messages of one relay stops at either of these limits."""
FIRST_PAGE_MESSAGES: Final = 8
PAGE_MESSAGES: Final = 500
PAGE_BYTES: Final = 1 << 20
LANE_READS_MAX: Final = 4
LANE_PAGE_ROWS: Final = 8
"""The search for a task's oldest wait reads up to ``LANE_READS_MAX`` pages of this many rows from its lanes."""
RUN_PAGES: Final = (8, 56, 192)
"""If the task has more lanes, the search also reads the runs that started first, in pages of these sizes."""
READ_SECONDS: Final = 200e-6
ROW_SECONDS: Final = 0.3e-6
"""A count's work is estimated as ``READ_SECONDS`` for each read, and this time for each counted row."""
BUSY_TASK_READS: Final = 12
"""How many further reads that estimate assumes for a task whose counts are not all zero."""
MESSAGES_PER_READ: Final = 10
"""How many messages of a relay that estimate counts as one read."""

_FAILED_RUNS: Final = index_prefix("by_status", 1) + encode_part("failed")
_STUCK_RUNS: Final = index_prefix("by_status", 1) + encode_part("stuck")

type MeasureOutbox = Callable[[str], Awaitable[Mapping[str, WorkCount]]]
"""Returns the rows in the outbox of a database by their component, or raises QuorateError."""


class SearchableStore(StateStore, IndexStore, Protocol):
    """A store with indexes."""


async def take_census(
    client: Client, table: Table, programs: Programs, store: SearchableStore, measure_outbox: MeasureOutbox, now: float,
    clocks: ClockOffsets | None = None,
) -> Census:  # fmt: skip
    """Count the tasks among ``programs``. ``client`` is in the app's namespace. Raises the stores' errors."""
    offsets = clocks or ClockOffsets()
    arrivals = _Arrivals(now + offsets.median)
    relays = sorted(name for name in table.declarations if name.startswith(RELAY_PREFIX))
    if table.has_incoming:
        await arrivals.add_enqueued(client)
    for relay in relays:
        if not (database := relay.removeprefix(RELAY_PREFIX)).startswith(":"):
            await arrivals.add_outbox(database, measure_outbox)
        await arrivals.add_messages(store, relay)

    unindexed: list[str] = []

    async def count(task: str) -> TaskCounts:
        builds = watched_builds(table, task)
        is_index_complete = builds is not None and "by_status" in builds.select("complete")
        reader = _TaskReader(store, task, now, is_index_complete, table, offsets)
        counts = await reader.count(arrivals.by_task.get(task, WorkCount()))
        if reader.may_miss_runs:
            unindexed.append(task)
        return counts

    counts = await read_each([name for name, entry in programs.entries.items() if entry.queue is not None], count)
    gaps = arrivals.gaps + [
        f"the task {task} is in no queue, because no worker has declared it: start one ({pile.count:,} enqueued)"
        for task, pile in arrivals.enqueued.items()
        if task not in counts
    ]
    if unindexed:
        tasks = min(unindexed) + (f" and {len(unindexed) - 1:,} more" if len(unindexed) > 1 else "")
        gaps.append(
            f"executing, failed and stuck runs of {tasks} may be missing, and the oldest wait may be too low, until a "
            "worker has built their index"
        )
    busy = {task: one for task, one in counts.items() if one != TaskCounts()}
    seconds_max = math.inf
    if client.capabilities.service in ("quorate", "postgresql"):  # the others send each key that is counted
        reads = 2 * len(counts) + BUSY_TASK_READS * len(busy) + arrivals.messages // MESSAGES_PER_READ
        rows = sum(getattr(one, field) for one in busy.values() for field in COUNTED)
        seconds_max = READ_SECONDS * reads + ROW_SECONDS * rows
    is_incoming_recent = all(pile.age <= RATE_SECONDS for pile in arrivals.by_task.values())
    return Census(now, programs, busy, gaps, {}, seconds_max, is_incoming_recent)


@final
class _Arrivals:
    """The starts that have no run yet, by task. ``enqueued`` has those that are still rows of ``enqueue``."""

    def __init__(self, now: float) -> None:
        self.by_task: Final[dict[str, WorkCount]] = {}
        self.enqueued: Final[dict[str, WorkCount]] = {}
        self.gaps: Final[list[str]] = []
        self.messages = 0
        self._now = now

    def _add(self, task: str, count: int, age: float) -> None:
        pile = self.by_task.setdefault(task, WorkCount())
        pile.count, pile.age = pile.count + count, max(pile.age, age)

    async def add_enqueued(self, client: Client) -> None:
        self.enqueued.update(await count_enqueued(client, self._now))
        for task, pile in self.enqueued.items():
            self._add(task, pile.count, pile.age)

    async def add_outbox(self, database: str, measure_outbox: MeasureOutbox) -> None:
        try:
            piles = await measure_outbox(database)
        except QuorateError as error:
            self.gaps.append(f"the tasks in the outbox of the database {database} are not counted: {error}")
            return
        for task, pile in piles.items():
            self._add(task, pile.count, pile.age)
            if pile.is_partial:
                self.gaps.append(f"only the first {pile.count:,} rows for {task} in the outbox are counted")

    async def add_messages(self, store: StateStore, relay: str) -> None:
        read_page, count, size = functools.partial(store.entries, relay, "message", None), 0, 0
        scan = PacedScan(read_page, FIRST_PAGE_MESSAGES, ends_short=True)
        async for rows in scan:
            for row in rows:
                message = msgspec.msgpack.decode(row.value or b"", type=StoredMessage)
                if message.method.startswith("start"):
                    self._add(message.component, 1, self._now - message.sent_at)
            sizes = [len(row.value or b"") + 1 for row in rows]
            count, size = count + len(rows), size + sum(sizes)
            self.messages += len(rows)
            if count >= MESSAGES_MAX or size >= MESSAGE_BYTES_MAX:
                self.gaps.append(f"only the first {count:,} starts that {relay} is delivering are counted")
                return
            scan.limit = min(PAGE_MESSAGES, 1 + PAGE_BYTES // max(sizes))


@final
class _TaskReader:
    """Reads the index rows of one task.

    ``is_index_complete`` says whether its index ``by_status`` is complete. The rows of its backlog always are.
    """

    def __init__(
        self,
        store: SearchableStore,
        task: str,
        now: float,
        is_index_complete: bool,
        table: Table,
        offsets: ClockOffsets,
    ) -> None:
        self._store = store
        self._task = task
        self._now = now
        self._is_index_complete = is_index_complete
        self._table = table
        self._offsets = offsets
        self.may_miss_runs = False
        """Whether :meth:`count` has found runs, although the index is not complete."""

    async def _count(self, start: bytes, end: bytes | None = None) -> int:
        count, _ = await self._store.count(IndexRange(self._task, "", start, end or prefix_end(start)))
        return count

    async def _read(self, start: bytes, end: bytes, limit: int) -> list[Match]:
        matches, _ = await self._store.search(IndexRange(self._task, "", start, end), limit, False)
        return matches

    async def _may_have_runs_to_count(self) -> bool:
        """Return whether the task may have a run that is neither completed nor canceled. This takes one read."""
        if not self._is_index_complete:
            return bool(await self._store.keys(self._task, b"", 1))
        # In the order of the index, the statuses are canceled, completed, failed, queued, running and stuck.
        return bool(await self._read(_FAILED_RUNS, prefix_end(_STUCK_RUNS), 1))

    async def count(self, arrivals: WorkCount) -> TaskCounts:
        if not await self._may_have_runs_to_count():
            return TaskCounts(arrivals.count, oldest_wait=arrivals.age)
        self.may_miss_runs = not self._is_index_complete
        queued = QUEUED_RUNS if self._is_index_complete else DELAYED
        prefixes = queued, RETRYING, WAITING, RUNNING_RUNS, _FAILED_RUNS, _STUCK_RUNS
        delayed, retrying, waiting, running, failed, stuck = await asyncio.gather(*map(self._count, prefixes))
        since = await self._find_oldest_wait() if waiting else math.inf
        executing = max(running - waiting - retrying, 0)
        if executing and is_unattended(self._table, self._task):
            waiting, executing = waiting + executing, 0
            since = await self._find_earlier_wait(since, "executing")
        # Without a worker, nobody changes the stage of a task whose time has come. Such a task waits too.
        due_delayed, delayed_since = await self._count_due(DELAYED, delayed)
        due_retrying, retrying_since = await self._count_due(RETRYING, retrying)
        return TaskCounts(
            arrivals.count, delayed - due_delayed, waiting + due_delayed + due_retrying,
            executing, retrying - due_retrying, failed, stuck,
            max(arrivals.age, self._now - min(since, delayed_since, retrying_since)),
        )  # fmt: skip

    def _time_of(self, row: Match) -> float:
        """Return the time of a row by this process's clock."""
        return time_of(row.name) - self._offsets.of_owner(self._table, self._task, row.key)

    async def _count_due(self, folder: bytes, total: int) -> tuple[int, float]:
        """Return how many of the ``total`` rows in a folder are due, and the time of the first."""
        end = due_until(folder, self._now + self._offsets.lowest)
        if not total or not (first := await self._read(folder, end, 1)):
            return 0, math.inf
        return min(await self._count(folder, end), total), self._time_of(first[0])

    async def _find_oldest_wait(self) -> float:
        """Return since when the oldest waiting task has waited. The cost does not grow with the number of groups."""
        since, start = math.inf, WAITING
        for _ in range(LANE_READS_MAX):
            rows = await self._read(start, prefix_end(WAITING), LANE_PAGE_ROWS)
            since = min([since, *map(self._time_of, rows)])
            if len(rows) < LANE_PAGE_ROWS:
                return since
            start = prefix_end(lane_of(rows[-1].name))
        return await self._find_earlier_wait(since, "waiting")

    async def _find_earlier_wait(self, since: float, stage: str) -> float:
        """Return the earliest of ``since`` and the times at which the oldest runs in a stage were due."""
        # A run does not wait before it has started, so those that started after the oldest wait began do not matter.
        start = RUNNING_RUNS
        for limit in RUN_PAGES:
            rows = await self._read(start, prefix_end(RUNNING_RUNS), limit)
            records = [record_of(decode_head(row.head)) for row in rows]
            due_times = [record.due or record.started for record in records if record.stage == stage]
            since = min([since, *(due - self._offsets.lowest for due in due_times)])
            if len(rows) < limit or any(record.started >= since for record in records):
                break
            start = rows[-1].name + rows[-1].key + b"\0"
        return since
