"""Keeps the rows of tasks as keys, on Quorate's nodes or in another coordination service.

``keys_layout.py`` describes the keys. The other files with this prefix have the flows that this class runs.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Literal, cast, final

from quorate.aio import Client
from quorate.app.common.batches import read_each
from quorate.app.core._core import run_value_max
from quorate.app.core.records.runs import Status
from quorate.app.stores.reserve import read_usage
from quorate.app.stores.reverse_scan import read_backward
from quorate.app.tasks.row import RowKey, TaskClaim, TaskLane, TaskRow
from quorate.app.tasks.stores.headroom import Headroom
from quorate.app.tasks.stores.interface import (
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
from quorate.app.tasks.stores.keys_claims import Contention, claim_by_reading, read_front
from quorate.app.tasks.stores.keys_layout import (
    DUE,
    LISTED,
    TIME_BYTES,
    claim_in,
    decode_time,
    encode_time,
    layout_of,
    stamp_of,
    task_folder,
    task_of,
)
from quorate.app.tasks.stores.keys_moves import MOVES_MAX, MoveSupport, is_movable, move_for, read_claimed
from quorate.app.tasks.stores.keys_reads import get_rows, list_earliest, list_keys, load_rows, read_mark
from quorate.app.tasks.stores.keys_surveys import count_rows, survey_lanes
from quorate.app.tasks.stores.keys_writes import (
    RowWrite,
    change_rows,
    commit,
    commit_writes,
    group_writes,
    insert_rows,
    writes_for,
)
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import LimitExceeded, NotHappened, QuorateError, after_effect
from quorate.store import KeyValue
from quorate.store.commands import compare, do_put
from quorate.store.views import EventKind

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = ["KeyTaskStore", "change_rows", "get_rows", "insert_rows"]

PAGE_ROWS: Final = 256
TURNS_MAX: Final = 4
"""How many turns one exchange stores. The others get lost."""
PAGE_BYTES: Final = 16 << 20
FIRST_PAGE_ROWS: Final = 16
WATCH_SECONDS: Final = 30.0
"""After this time without a change, a wait ends anyway. A store that was restored may never reach its mark."""


@final
class KeyTaskStore:
    """A :class:`TaskStore` in the namespace of ``client``, which is the app's."""

    def __init__(self, client: Client) -> None:
        self._core: Final = client._core
        self._run: Final = client._runner.run
        self._layout: Final = layout_of(client._core.prefix)
        self._headroom: Final = Headroom(lambda: read_usage(client), self._count_open, self._count_spare)
        self._moves: Final = MoveSupport(client)
        self._contention: Final = Contention()
        self._latest_enqueue = 0.0
        """Stands in for the clock when the headroom counts the rows that may be erased."""
        self._watched_ranges: set[tuple[bytes, bytes]] = set()

    @property
    def value_max(self) -> int:
        """See :class:`TaskStore`."""
        return run_value_max(self._core.backend.capabilities)

    # Writing

    async def insert(
        self, rows: Sequence[TaskRow], *, may_use_reserve: bool = False, fence: InsertFence | None = None
    ) -> list[bool]:
        """See :class:`TaskStore`."""
        self._latest_enqueue = max((row.enqueued for row in rows), default=self._latest_enqueue)
        await self._headroom.check(is_relayed=may_use_reserve)
        guard = fence and compare(self._layout.fences + fence.name.encode(), "mod_revision", "==", fence.number)
        try:
            return await self._run(insert_rows(self._core, rows, None, guard, may_use_reserve=may_use_reserve))
        except NotHappened as error:
            if error.stored:
                raise after_effect(error, f"{error.stored} tasks are stored") from error
            raise

    async def read_fence(self, name: str, *, advance: bool = False) -> InsertFence:
        """See :class:`TaskStore`."""
        core, key = self._core, self._layout.fences + name.encode()
        if advance:
            return InsertFence(name, (await self._run(commit(core, [], [do_put(key, b"")]))).revision)
        entry = await self._run(core.backend.get(key, False, core.timeout))
        return InsertFence(name, 0 if entry is None else entry.mod_revision)

    async def exchange(
        self, changes: Sequence[Change], wants: Sequence[Want] = (), claim: TaskClaim | None = None,
        turns: Mapping[str, bytes] | None = None,
    ) -> Exchanged:  # fmt: skip
        """See :class:`TaskStore`."""
        layout = self._layout
        writes = writes_for(layout, changes)
        notes = [do_put(layout.turns + task.encode(), turn) for task, turn in turns.items()] if turns else []
        if wants and time.monotonic() >= self._moves.check_at:
            await self._moves.check()
        claimed = await self._run(self._exchange(writes, notes[:TURNS_MAX], wants, claim))
        return Exchanged([write.new_home for write in writes], claimed)

    def _exchange(
        self, writes: list[RowWrite], notes: list[bytes], wants: Sequence[Want], claim: TaskClaim | None
    ) -> Flow[list[Claimed]]:
        core, claimed, stamp = self._core, list[Claimed](), stamp_of(claim)
        may_move = self._moves.is_available and all(map(is_movable, wants))
        moves = [move_for(self._layout, want, stamp) for want in wants] if may_move else []
        last_operations = notes + moves[:MOVES_MAX]
        *groups, last_group = list(group_writes(core.backend.capabilities, writes, len(last_operations))) or [[]]
        is_written = False
        try:
            for group in groups:
                yield from commit_writes(core, group, [], None)
            result = yield from commit_writes(core, last_group, last_operations, None)
            is_written = True
            for first in range(0, len(moves), MOVES_MAX):
                batch = moves[first : first + MOVES_MAX]
                if first or result is None:
                    result = yield from commit(core, [], batch)
                yield from read_claimed(core, result, batch, claim, stamp, claimed)
            for want in wants[len(moves) :]:
                claimed.append((yield from claim_by_reading(core, want, stamp, self._contention)))
        except QuorateError as error:
            if not any(write.revision for write in writes) and not any(rows for rows, _ in claimed):
                raise
            if not is_written or not isinstance(error, (NotHappened, LimitExceeded)):
                raise after_effect(error, "some tasks are changed") from error
        return claimed + [Claimed([], True)] * (len(wants) - len(claimed))

    async def clear(self) -> None:
        """See :class:`TaskStore`."""
        core = self._core
        for folder in self._layout.folders:
            await self._run(core.delete_range("", "", folder.removeprefix(core.prefix), None, None, None))

    # Waiting

    async def survey(self, tasks: Collection[str], start: tuple[int, str] | None, limit: int) -> Survey:
        """See :class:`TaskStore`."""
        return await self._run(survey_lanes(self._core, tasks, start, limit))

    async def peek(self, lanes: Sequence[TaskLane], count: int) -> list[list[float]]:
        """See :class:`TaskStore`."""
        fronts = await read_each(lanes, lambda lane: self._run(read_front(self._core, lane, count)))
        return [[decode_time(name) for name, _ in fronts[lane][0]] for lane in lanes]

    async def wait_for_rows(self, tasks: Collection[str], since: Mark) -> News:
        """See :class:`TaskStore`. A lane that has become empty again is no news."""
        layout, mark = self._layout, cast("int", since)
        folders = [layout.lanes + task_folder(task) for task in tasks] or [layout.lanes]
        while True:
            markers, mark = await self._watch(min(folders), prefix_end(max(folders)), mark)
            if markers is None:
                return News(None, mark)
            lanes: list[TaskLane] = [lane for lane in map(layout.lane_of, markers) if lane.task in tasks]
            if lanes:
                return News(lanes, mark)

    async def wait_for_times(self, since: Mark) -> None:
        """See :class:`TaskStore`."""
        await self._watch(self._layout.wake_signal, self._layout.wake_signal + b"\0", cast("int", since))

    async def _watch(self, start: bytes, end: bytes, after: int) -> tuple[list[bytes] | None, int]:
        """Wait for changes. Return the written keys that still exist, or None if they are unknown, and a revision."""
        backend = self._core.backend
        self._watched_ranges.add((start, end))
        changes = await self._run(backend.events(start, end, after, False, WATCH_SECONDS))
        if changes.compacted or not changes.events:
            return None, await self._run(backend.barrier(self._core.timeout))
        kinds = {event.name: event.kind for event in changes.events}
        return [key for key, kind in kinds.items() if kind is EventKind.PUT], changes.complete

    # Reading

    async def get(self, keys: Sequence[RowKey]) -> list[StoredRow | None]:
        """See :class:`TaskStore`."""
        return await self._run(get_rows(self._core, keys))

    async def find_due(self, index: TimeIndex, until: float, limit: int) -> tuple[list[StoredRow], float | None, Mark]:
        """See :class:`TaskStore`."""
        folder, mark = self._layout.times[index], await self._run(read_mark(self._core))
        page = await self._run(list_earliest(self._core, folder, limit + 1))
        entries = [key[len(folder) :] for key in page.keys]
        keys = [_row_key_of(entry[TIME_BYTES:]) for entry in entries[:limit] if decode_time(entry) <= until]
        read = await self._get_first(keys)
        rows = [stored for stored in read if stored and _is_due(getattr(stored.row, index), until)]
        return rows, decode_time(entries[len(read)]) if entries[len(read) :] else None, mark or page.revision

    async def _get_first(self, keys: Sequence[RowKey]) -> list[StoredRow | None]:
        """Return the rows of the first keys, until they have about ``PAGE_BYTES``."""
        rows, size = list[StoredRow | None](), 0
        while len(rows) < len(keys) and size < PAGE_BYTES:
            count = max(min(3 * len(rows), len(rows) * (PAGE_BYTES - size) // max(size, 1)), FIRST_PAGE_ROWS)
            rows += (page := await self.get(keys[len(rows) : len(rows) + count]))
            size += sum(len(row.input) + len(row.entry.value if row.entry else b"") for row, _ in filter(None, page))
        return rows

    async def find_executing(self, worker: str | None = None) -> list[StoredRow]:
        """See :class:`TaskStore`."""
        core = self._core
        entries = await self._run(
            core.range("", "", self._layout.claims.removeprefix(core.prefix), 0, "linearizable", None)
        )
        homes = [
            (core.prefix + entry.key, entry.value, entry.mod_revision)
            for entry in entries
            if worker is None or claim_in(entry.value).worker == worker
        ]
        return await self._run(load_rows(core, homes))

    async def list_rows(
        self, task: str, status: Status | Literal["retrying"], *, after: tuple[float, str] | None, reverse: bool,
        limit: int,
    ) -> list[StoredRow]:  # fmt: skip
        """See :class:`TaskStore`."""
        position = None if after is None else encode_time(after[0]) + after[1].encode()
        rows: list[StoredRow] = []
        kinds = (DUE[status],) if status == "retrying" else LISTED[status]
        folders = [self._layout.index + task_folder(task) + kind for kind in kinds]
        while wanted := limit - len(rows):
            pages = [await self._read_index(folder, position, reverse, wanted) for folder in folders]
            entries = list(dict.fromkeys(heapq.merge(*pages, reverse=reverse)))[:wanted]
            page = await self.get([(task, entry[TIME_BYTES:].decode()) for entry in entries])
            rows += [
                stored for stored in page if stored is not None and status in (stored.row.status, stored.row.state)
            ]
            if len(entries) < wanted:
                break
            position = entries[-1]
        return rows

    async def _read_index(self, folder: bytes, position: bytes | None, reverse: bool, limit: int) -> list[bytes]:
        """Return the rest of the keys of a folder that follow a position."""
        start = folder = folder.removeprefix(self._core.prefix)
        end = prefix_end(folder)

        async def read(start: bytes, end: bytes, limit: int) -> list[KeyValue]:
            return await self._run(self._core.range(start, end, None, limit, "linearizable", None))

        if reverse:
            entries = await read_backward(read, start, end if position is None else folder + position, limit)
        else:
            entries = await read(start if position is None else folder + position + b"\0", end, limit)
        return [entry.key[len(folder) :] for entry in entries]

    async def count(self, now: float, *, with_ended: bool = False) -> dict[str, Counts]:
        """See :class:`TaskStore`."""
        return await self._run(count_rows(self._core, now, with_ended))

    async def _count_open(self) -> int:
        counts = (await self.count(0.0)).values()
        return sum(count for task in counts for state, count in task.by_state.items() if state != "failed")

    async def _count_spare(self) -> int:
        folder, core = self._layout.times["spare_at"], self._core
        end = folder + prefix_end(encode_time(self._latest_enqueue))
        return await self._run(core.backend.count(folder, end, False, core.timeout))

    async def read_all(self) -> AsyncIterator[list[StoredRow]]:
        """See :class:`TaskStore`."""
        folder = start = self._layout.ids
        # ZooKeeper and Consul list a whole folder for each page.
        limit = 0 if self._core.backend.capabilities.service in ("zookeeper", "consul") else 16 * PAGE_ROWS
        while keys := (await self._run(list_keys(self._core, start, prefix_end(folder), limit))).keys:
            for first in range(0, len(keys), PAGE_ROWS):
                page = await self.get([_row_key_of(key[len(folder) :]) for key in keys[first : first + PAGE_ROWS]])
                if rows := [stored for stored in page if stored is not None]:
                    yield rows
            start = keys[-1] + b"\0"

    async def close(self) -> None:
        """See :class:`TaskStore`."""
        await self._headroom.close()
        await self._moves.close()
        backend = self._core.backend
        if backend.capabilities.service != "quorate":  # the other clients keep an unused watch for minutes
            for start, end in self._watched_ranges:
                cast("ServiceBackend", backend).unwatch(start, end)


def _row_key_of(entry: bytes) -> RowKey:
    task, _, id = entry.partition(b"/")
    return task_of(task), id.decode()


def _is_due(seconds: float | None, until: float) -> bool:
    return seconds is not None and seconds <= until
