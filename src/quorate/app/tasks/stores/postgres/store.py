"""The :class:`TaskStore` in PostgreSQL.

Its statements pass through a :class:`Continuity`, which a worker shares with its store of state. So the same rules hold
for standbys and for a server that has lost commits.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, final

import msgspec
from msgspec.structs import replace

from quorate.app.common.entropy import random_bits
from quorate.app.core.records.runs import Status
from quorate.app.stores.postgres.catalog import Catalog, Registration
from quorate.app.stores.postgres.continuity import Continuity, Procedure
from quorate.app.stores.postgres.store import PostgresStore
from quorate.app.tasks.row import RowKey, State, TaskClaim, TaskLane, TaskRow, decode_row
from quorate.app.tasks.stores.interface import (
    RECENT_SECONDS,
    Change,
    Claimed,
    Counts,
    Exchanged,
    InsertFence,
    Mark,
    News,
    StoredRow,
    Survey,
    TimeIndex,
    Want,
)
from quorate.app.tasks.stores.postgres.columns import (
    STATE_NUMBERS,
    STATES,
    TAIL_BYTES,
    Values,
    as_columns,
    decode_lane,
    decode_stored,
    decode_time,
    encode_time,
    end_of_lane,
    erasure_of,
    in_statements,
    insert_once,
    lane_prefix,
    values_of,
)
from quorate.app.tasks.stores.postgres.floors import Floors, PlaceRange
from quorate.app.tasks.stores.postgres.news import (
    WAKE_RANGE,
    Moment,
    NewsListener,
    channel_of,
    encode_news,
    lane_news,
    time_news,
)
from quorate.errors import Moved, having_done

__all__ = ["PostgresTaskStore"]

LANES_LINGER_SECONDS: Final = 0.08
"""In this time, a steady flow of notifications costs about as much as it does to stop listening and to begin again."""
TIMES_LINGER_SECONDS: Final = 1.0
LOOK_LANES: Final = 32
"""How many lanes a wait reads if it may have missed news."""

_STATES_BY_STATUS: Final[Mapping[Status, tuple[State, ...]]] = {
    "queued": ("delayed",), "running": ("waiting", "executing", "retrying"), "stuck": ("stuck",),
    "completed": ("completed",), "failed": ("failed",), "canceled": ("canceled",),
}  # fmt: skip
_NO_CHANGES: Final = (None,) * 13
_NO_WANTS: Final = (None,) * 8
_EXCHANGE_RESULTS: Final = 6

_encode_claim: Final = msgspec.msgpack.Encoder().encode


@final
class PostgresTaskStore:
    """The tasks of a registered app. Tables of an earlier release have no rows, and the first write upgrades them."""

    value_max: Final = PostgresStore.value_max

    def __init__(self, catalog: Catalog, registration: Registration) -> None:
        self._catalog = catalog
        self._app = registration.number
        self._is_worker = self._has_table = catalog.continuity is not None
        self._continuity = catalog.continuity or Continuity(catalog.database, self._app, registration.cluster)
        self._writer_numbers = itertools.count()
        self._idle_writers: list[str] = []
        self._floors = Floors()
        self._channel = channel_of(registration.identity)
        self._lanes = NewsListener(catalog.database.pool, f"{self._channel}_lanes", self._floors, LANES_LINGER_SECONDS)
        self._times = NewsListener(catalog.database.pool, f"{self._channel}_times", self._floors, TIMES_LINGER_SECONDS)

    async def close(self) -> None:
        """See :class:`TaskStore`."""
        await asyncio.gather(self._lanes.close(), self._times.close())
        if not self._is_worker:
            await self._continuity.close()
            await self._continuity.delete_writers()

    # Statements

    async def _finds_table(self) -> bool:
        self._has_table = self._has_table or await self._catalog.has_table("quorate_tasks")
        return self._has_table

    async def _select(self, function: str, *arguments: object, is_hint: bool = False) -> list[Any]:
        """Return the rows of a function. Nothing follows from a hint, so it does not wait for the standby."""
        if not await self._finds_table():
            return []
        return await self._continuity.select(function, *arguments, is_own=lambda: is_hint)

    async def _write(self, procedure: Procedure, *arguments: object, results: int = 1) -> Any:
        if not self._has_table:
            await self._catalog.upgrade()
            self._has_table = True
        writer = self._idle_writers.pop() if self._idle_writers else f"tasks {id(self):x} {next(self._writer_numbers)}"
        try:
            return await self._continuity.write(procedure, writer, lambda: arguments, results=results)
        finally:
            self._idle_writers.append(writer)

    @contextlib.contextmanager
    def _announcing(self, rows: Sequence[Values], times: Sequence[float | None]) -> Iterator[tuple[str | None, ...]]:
        """Yield the arguments with which a write notifies other processes. Tell this one when the write has ended."""
        lanes, earliest = lane_news(rows), time_news(times)
        for lane, place in lanes.items():
            self._floors.lower(lane, place)  # the same statement may claim the row
        try:
            yield self._channel, encode_news(lanes, self._lanes.sender), encode_news(earliest, self._times.sender)
        finally:
            if lanes:
                self._lanes.announce(lanes)
            if earliest:
                self._times.announce(earliest)

    # Writing

    async def insert(
        self, rows: Sequence[TaskRow], *, may_use_reserve: bool = False, fence: InsertFence | None = None
    ) -> list[bool]:
        """See :class:`TaskStore`."""

        async def insert(part: Sequence[Values]) -> Sequence[int]:
            with self._announcing(part, [values[5] for values in part]) as news:
                arguments = (*(fence or (None, None)), *news, random_bits(63), *as_columns(part))
                existing = await self._write("insert_tasks", *arguments)
            if existing is None:
                raise Moved("a later process has advanced the fence of these tasks")
            return list(existing)

        return await insert_once(list(map(values_of, rows)), insert)

    async def read_fence(self, name: str, *, advance: bool = False) -> InsertFence:
        """See :class:`TaskStore`."""
        return InsertFence(name, await self._write("fence_tasks", name, int(advance)))

    async def exchange(
        self, changes: Sequence[Change], wants: Sequence[Want] = (), claim: TaskClaim | None = None,
        turns: Mapping[str, bytes] | None = None,
    ) -> Exchanged:  # fmt: skip
        """See :class:`TaskStore`."""
        if not (changes or wants or turns):
            return Exchanged(())
        rows = [erasure_of(old.row.key) if new is None else values_of(new) for old, new in changes]
        revisions: list[object] = [None] * len(changes)
        claimed: list[Claimed] = []
        parts = list(in_statements(rows))
        for indexes in parts:
            is_last, revision = indexes is parts[-1], random_bits(63)
            part = [rows[index] for index in indexes]
            olds = [changes[index].old for index in indexes]
            times = [values[5] for values, old in zip(part, olds, strict=True) if values[5] != old.row.wake_at]
            with (
                contextlib.nullcontext() if indexes is parts[0] else having_done("some of the tasks are changed"),
                self._announcing(part, times) as news,
            ):
                columns = ([old.revision for old in olds], revision, *as_columns(part)) if part else _NO_CHANGES
                scan = _ClaimScan(self._floors, wants, claim) if is_last and wants and claim is not None else None
                accepted, *found = await self._write(
                    "exchange_tasks", *news, *columns, *(_NO_WANTS if scan is None else scan.arguments),
                    *((list(turns), list(turns.values())) if turns and is_last else (None, None)),
                    results=_EXCHANGE_RESULTS,
                )  # fmt: skip
                if scan is not None:
                    claimed = scan.finish(*found)
            for number in accepted or ():
                revisions[indexes[number - 1]] = revision
        if any(rows for rows, _ in claimed):
            self._lanes.expect_more()
        return Exchanged(revisions, claimed)

    async def clear(self) -> None:
        """See :class:`TaskStore`."""
        if await self._await_enqueues() and (last := await self._write("clear_tasks", b"", b"")) is not None:
            with having_done("some of the tasks are erased"):
                while last is not None:
                    last = await self._write("clear_tasks", *last)

    async def _await_enqueues(self) -> bool:
        """Wait for the clients that have missed a change of the app's record. Return whether the table exists."""
        if await self._finds_table():
            await self._catalog.database.fetch("CALL {schema}.quorate_await_enqueues($1)", self._app)
        return self._has_table

    # Finding work

    async def survey(self, tasks: Collection[str], start: tuple[int, str] | None, limit: int) -> Survey:
        """See :class:`TaskStore`."""
        mark, first = self._lanes.mark(), b"" if start is None else lane_prefix(*start)
        records: list[Any] = []
        if spans := self._floors.plan_survey(tasks, first):
            names, lows, highs, _ = zip(*spans, strict=True)
            most = limit + 1 + sum(span.is_below_floor for span in spans)  # a lane can be in two spans
            records = await self._select("survey_tasks", names, lows, highs, most, is_hint=True)
        prefixes: set[tuple[bytes, str]] = set()
        turns = {}
        for number, head, steps, turn in records:
            task, low, high, is_below_floor = span = spans[number - 1]
            prefix = None if head is None else head[:-TAIL_BYTES]
            if is_below_floor:
                self._floors.end_scan((task, low), None, head, steps)
            elif prefix is None:
                if start is None or low != first:  # each start would give another gap
                    self._floors.note_empty(span, steps)
            elif (prefix, task) not in prefixes:
                self._floors.end_scan((task, prefix), low if low[:-TAIL_BYTES] == prefix else None, head, steps)
            if prefix is not None:
                prefixes.add((prefix, task))
                spans[number - 1] = PlaceRange(task, end_of_lane(prefix), high)
            if turn is not None:
                turns[task] = turn
        lanes = [decode_lane(task, prefix) for prefix, task in sorted(prefixes)[:limit]]
        return Survey(lanes, len(prefixes) <= limit, turns, mark)

    async def peek(self, lanes: Sequence[TaskLane], count: int) -> list[list[float]]:
        """See :class:`TaskStore`."""
        results: list[list[float]] = [[] for _ in lanes]
        if ranges := [(lane.task, lane_prefix(lane.priority, lane.group)) for lane in lanes]:
            tasks, prefixes = zip(*ranges, strict=True)
            lows = [self._floors.position_of(range) or range[1] for range in ranges]
            highs = list(map(end_of_lane, prefixes))
            for number, dues in await self._select("peek_tasks", tasks, lows, highs, count, is_hint=True):
                results[number - 1] = dues
        return results

    async def wait_for_rows(self, tasks: Collection[str], since: Mark) -> News:
        """See :class:`TaskStore`."""
        assert isinstance(since, Moment), "the mark is from this driver"
        with self._lanes.in_use():
            while (lanes := await self._lanes.wait(since, lambda lane: lane[0] in tasks)) is None:
                since, survey = self._lanes.mark(), await self.survey(tasks, None, LOOK_LANES)
                if survey.lanes:
                    return News(survey.lanes if survey.is_complete else None, since)
        return News(list(itertools.starmap(decode_lane, lanes)), self._lanes.mark())

    async def find_due(self, index: TimeIndex, until: float, limit: int) -> tuple[list[StoredRow], float | None, Mark]:
        """See :class:`TaskStore`."""
        mark, begin = self._times.mark(), self._floors.begin_scan(("", index.encode()))
        low = -math.inf if begin is None else decode_time(begin)
        if not (records := await self._select("due_tasks", index, low, until, limit)):
            return [], None, mark
        first = until if records[0]["at"] is None else min(records[0]["at"], until)
        self._floors.end_scan(("", index.encode()), begin, encode_time(first), records[0]["steps"])
        if len(records) > 1:
            self._times.expect_more()
        return list(map(decode_stored, records[:-1])), records[-1]["at"], mark

    async def wait_for_times(self, since: Mark) -> None:
        """See :class:`TaskStore`."""
        assert isinstance(since, Moment), "the mark is from this driver"
        with self._times.in_use():
            await self._times.wait(since, lambda range: range == WAKE_RANGE)

    # Reading

    async def get(self, keys: Sequence[RowKey]) -> list[StoredRow | None]:
        """See :class:`TaskStore`."""
        results: list[StoredRow | None] = [None] * len(keys)
        if keys:
            for record in await self._select("get_tasks", [key[0] for key in keys], [key[1].encode() for key in keys]):
                results[record["number"] - 1] = decode_stored(record)
        return results

    async def find_executing(self, worker: str | None = None) -> list[StoredRow]:
        """See :class:`TaskStore`."""
        records = await self._select("executing_tasks", None if worker is None else worker.encode())
        return list(map(decode_stored, records))

    async def list_rows(
        self, task: str, status: Status | Literal["retrying"], *, after: tuple[float, str] | None, reverse: bool,
        limit: int,
    ) -> list[StoredRow]:  # fmt: skip
        """See :class:`TaskStore`."""
        time, id = after or (math.inf if reverse else -math.inf, "")
        if status == "retrying":
            records = await self._select("retrying_tasks", task, time, id.encode(), reverse, limit)
        else:
            states = [STATE_NUMBERS[state] for state in _STATES_BY_STATUS.get(status, ())]
            records = await self._select("list_tasks", task, states, time, id.encode(), reverse, limit)
        return list(map(decode_stored, records))

    async def count(self, now: float, *, with_ended: bool = False) -> dict[str, Counts]:
        """See :class:`TaskStore`. This reads an index entry for each row that it counts."""
        counts: defaultdict[str, Counter[State]] = defaultdict(Counter)
        oldest: dict[str, float] = {}
        last_state = len(STATES) if with_ended else STATE_NUMBERS["failed"]
        recents: Counter[str] = Counter()
        records = await self._select("count_tasks", last_state, now, now - RECENT_SECONDS)
        for number, task, total, come, recent, earliest in records:
            state = STATES[number - 1]
            waiting = total if state == "waiting" else come if state in ("delayed", "retrying") else 0
            counts[task][state] += total - waiting
            counts[task]["waiting"] += waiting
            if number <= STATE_NUMBERS["retrying"]:
                recents[task] += recent
            if waiting:
                oldest[task] = min(earliest, oldest.get(task, earliest))
        return {task: Counts(dict(+by_state), oldest.get(task), recents[task]) for task, by_state in counts.items()}

    async def read_all(self) -> AsyncIterator[list[StoredRow]]:
        """See :class:`TaskStore`."""
        await self._await_enqueues()
        task = id = ""
        while page := list(map(decode_stored, await self._select("dump_tasks", task, id.encode()))):
            task, id = page[-1].row.key
            yield page


@final
class _ClaimScan:
    """The arguments and the results of the claims in one statement."""

    def __init__(self, floors: Floors, wants: Sequence[Want], claim: TaskClaim) -> None:
        self._floors = floors
        self._claim = claim
        self._revision = random_bits(63)
        prefixes = [lane_prefix(want.priority, want.group) for want in wants]
        self._lanes = [(task, prefix) for want, prefix in zip(wants, prefixes, strict=True) for task in want.tasks]
        self._begins = list(map(floors.begin_scan, self._lanes))
        self._recent = list(map(floors.last_written.get, self._lanes))
        self.arguments: Final = (
            self._revision, claim.worker.encode(), _encode_claim(claim), [want.count for want in wants],
            [len(want.tasks) for want in wants], list(map(end_of_lane, prefixes)), [task for task, _ in self._lanes],
            [begin or prefix for begin, (_, prefix) in zip(self._begins, self._lanes, strict=True)],
        )  # fmt: skip

    def finish(
        self, data: list[bytes] | None, sizes: list[int], have_more: list[bool | None],
        heads: list[bytes | None] | None, steps: list[int] | None,
    ) -> list[Claimed]:  # fmt: skip
        scans = zip(self._lanes, self._begins, heads or (), self._recent, steps or (), strict=True)
        for lane, begin, head, recent, count in scans:
            self._floors.end_scan(lane, begin, head or recent, count)
        claim, revision = self._claim, self._revision
        rows = (StoredRow(replace(decode_row(one), state="executing", claim=claim), revision) for one in data or ())
        return [
            Claimed(sorted(itertools.islice(rows, size), key=lambda one: (one.row.due, one.row.number)), bool(has_more))
            for size, has_more in zip(sizes, have_more, strict=True)
        ]
