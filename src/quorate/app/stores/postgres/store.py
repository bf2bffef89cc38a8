"""The :class:`StateStore` in PostgreSQL.

The versions of a key only grow. They are odd while the key has a head, and even otherwise. A deleted head leaves a
tombstone for an hour, which refuses late commits. After that the key accepts any even version, so that an owner that
still remembers the tombstone can continue.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, Final, final
from urllib.parse import quote, unquote

from quorate.app.core.records.slots import Slot, SlotId, claim_key
from quorate.app.state.base_store import BaseStore
from quorate.app.state.store import (
    MEASURED_PAGE_ENTRIES,
    TIMED,
    Address,
    Commit,
    Due,
    Entry,
    IndexRange,
    Kind,
    Listed,
    Match,
    Row,
)
from quorate.app.stores.batcher import Batcher
from quorate.app.stores.postgres.arrays import bigint_array, bytea_array, empty_bytea_array, text_array
from quorate.app.stores.postgres.continuity import Continuity
from quorate.errors import LimitExceeded, Moved
from quorate.postgres.database import Database

__all__ = ["PostgresStore"]

COMMIT_BATCHERS: Final = 2
"""How many groups of commits may be in flight at the same time. Each has its own batcher."""
COMMIT_BYTES_MAX: Final = 64 << 20
PAGE_BYTES: Final = 2 << 20
_LIMIT_TO_PAGE_BYTES: Final = f"""
SELECT name, value, total FROM (
    SELECT *, count(*) OVER () AS total, sum(length(value)) OVER (ORDER BY name) - length(value) AS bytes FROM (%s) r
) r WHERE bytes < {PAGE_BYTES} ORDER BY name
"""
"""Wraps a scan so that it returns about ``PAGE_BYTES`` of values. The column ``total`` counts the rows before that cut.

This is cheap, because the server knows the length of a value without reading it.
"""
_FIRST_DUE: Final = """
SELECT ARRAY(
    SELECT coalesce((
        SELECT e.due FROM {schema}.quorate_entries e
        WHERE (e.app, e.component, e.slot) = ($1, r.component, r.slot) AND e.due IS NOT NULL ORDER BY e.due LIMIT 1
    ), 'infinity')
    FROM unnest($3::text::text[], $4::text::text[]) WITH ORDINALITY r (component, slot, n) ORDER BY r.n
) FROM {schema}.quorate_check($1, {cluster})
"""
TAKE_BYTES: Final = 1024
"""What a slot counts for in a group of takes. This ends a group at about 1,024 slots, which it keeps locked."""
DUE_PAGE_ROWS: Final = 250
PURGE_ROWS: Final = 1000
PURGE_SECONDS: Final = 60.0
"""Each component asks for a purge, but one covers the whole app. So it is not repeated within this time."""
_NO_EPOCH: Final = -1
"""A value below every stored epoch."""
_HEAD_ARRAYS: Final = ("text", "text", "bytea", "bigint", "bigint", "bigint", "")
"""The columns of heads that are sent as text."""
_ENTRY_ARRAYS: Final = ("bigint", "text", "bytea", "text", "text", "bytea", "", "")
_INDEX_ARRAYS: Final = ("bigint", "text", "bytea", "text", "text", "bytea", "bytea", "")
"""Like ``_HEAD_ARRAYS``, for entries and index rows. The values of index rows are empty, so they are sent as text."""
_FORGET_SLOT: Final = """
DELETE FROM {schema}.quorate_slots USING set_config('synchronous_commit', 'off', true)
WHERE (app, component, slot, epoch) = ($1, $2, $3, $4)
"""

type _Columns = tuple[Any, ...]


@final
class PostgresStore(BaseStore):
    """The state of the app with this number in the catalog, for as long as it belongs to ``cluster``."""

    keeps_tombstones = True
    entries_max = 10_000
    value_max = 8 << 20

    def __init__(self, database: Database, app: int, cluster: str) -> None:
        self.continuity: Final = Continuity(database, app, cluster)
        self.owns: Callable[[SlotId], bool] = lambda slot_id: False
        """Returns whether this worker has taken a slot and still owns it, so that no other worker writes its keys."""
        self._database = database
        self._app = app
        self._upkeep_lock = asyncio.Lock()
        """Serializes seals and purges, which share a writer."""
        self._purged_at = -math.inf
        """The ``now`` of the last purge, unless this store has left a tombstone since."""
        self._takes: Batcher[Mapping[SlotId, int], set[SlotId]] = Batcher(self._take_group)
        self._loads: Batcher[Address, tuple[int, bytes]] = Batcher(self._load_group)
        self._gets: Batcher[_Columns, Entry | None] = Batcher(self._get_group)
        self._scans: Batcher[_Columns, list[Entry]] = Batcher(self._scan_group)
        self._commit_batchers: list[Batcher[Commit, int]] = [
            Batcher(functools.partial(self._commit_group, f"commit {n}")) for n in range(COMMIT_BATCHERS)
        ]
        self._last_commits: dict[Slot, tuple[Batcher[Commit, int], asyncio.Future[int]]] = {}
        """The batcher and the result of each slot's latest commit."""
        self._commits_in_flight: dict[str, list[Commit]] = {}
        """The group of commits for whose answer each writer waits."""

    async def close(self) -> None:
        """Fail all requests that have no result yet."""
        batchers: list[Batcher[Any, Any]] = [self._takes, self._loads, self._gets, self._scans, *self._commit_batchers]
        await asyncio.gather(*(batcher.close() for batcher in batchers), self.continuity.close())

    async def _select(self, function: str, *arguments: object) -> list[Any]:
        return await self.continuity.select(function, *arguments)

    async def _select_keys(
        self, addresses: Sequence[Address], function: str, *arguments: object, within: str = "%s"
    ) -> list[Any]:
        """Like :meth:`_select`, for a function that reads only these keys. Their owner need not wait for a standby."""

        def is_own() -> bool:
            groups = self._commits_in_flight.values()
            in_flight = {(commit.address.component, commit.address.key) for group in groups for commit in group}
            return all(
                self.owns((address.component, address.slot)) and (address.component, address.key) not in in_flight
                for address in addresses
            )

        return await self.continuity.select(function, *arguments, within=within, is_own=is_own)

    async def take(self, slot_id: SlotId, epoch: int) -> None:
        """See :class:`StateStore`."""
        if not await self.take_many({slot_id: epoch}):
            raise Moved("the slot has a later owner")

    async def take_many(self, epochs: Mapping[SlotId, int]) -> set[SlotId]:
        """Take slots as :meth:`take` does, in one statement. Return them, except those that have a later owner."""
        return await self._takes.submit(dict(epochs), size=TAKE_BYTES * len(epochs)) if epochs else set()

    async def forget_slot(self, slot_id: SlotId, epoch: int) -> None:
        """Delete an abandoned slot's epoch, unless the slot was taken again. Without an epoch, all commits fail."""
        component, slot = slot_id
        if (last := self._last_commits.get(slot)) is not None and last[1].done():
            del self._last_commits[slot]
        await self._database.fetch(_FORGET_SLOT, self._app, component, _encode_slot(slot), epoch)

    async def _take_group(self, requests: list[Mapping[SlotId, int]]) -> list[set[SlotId]]:
        latest: dict[SlotId, int] = {}  # a statement can change a row only once
        for request in requests:
            for slot_id, epoch in request.items():
                latest[slot_id] = max(epoch, latest.get(slot_id, epoch))
        ordered = sorted((slot_id[0], _encode_slot(slot_id[1]), epoch, slot_id) for slot_id, epoch in latest.items())
        components, slots, epochs, slot_ids = zip(*ordered, strict=True)

        def arguments() -> _Columns:
            valid_epochs = [max(epoch, 0) for epoch in self._fenced(components, slots, epochs)]
            return text_array(components), text_array(slots), bigint_array(valid_epochs)

        stored = await self.continuity.write("take", "take", arguments, ("text", "text", "bigint"))
        outcomes = zip(slot_ids, stored, self._fenced(components, slots, epochs), strict=True)
        taken = {slot_id: epoch for slot_id, highest, epoch in outcomes if highest <= epoch}
        return [{slot_id for slot_id, epoch in request.items() if taken.get(slot_id) == epoch} for request in requests]

    def _fenced(self, components: Sequence[str], slots: Sequence[str], epochs: Sequence[int]) -> Sequence[int]:
        """Replace the epochs that ended before the server changed. The new server may not know their successors."""
        fence = self.continuity.fence
        if fence is None or min(epochs) > fence.revision:
            return epochs
        return [
            epoch if fence.admits(claim_key(component, _decode_slot(slot) or 0), epoch) else _NO_EPOCH
            for component, slot, epoch in zip(components, slots, epochs, strict=True)
        ]

    async def check_writable(self) -> None:
        """See :class:`StateStore`."""
        await self.continuity.check_writable()

    # Reading

    def load(self, address: Address) -> asyncio.Future[tuple[int, bytes]]:
        """See :class:`StateStore`."""
        return self._loads.submit(address)

    async def _load_group(self, addresses: list[Address]) -> list[tuple[int, bytes]]:
        results = [(0, b"")] * len(addresses)
        columns = [address.component for address in addresses], [address.key for address in addresses]
        for number, version, head in await self._select_keys(addresses, "load", *columns):
            results[number - 1] = (version, head)
        return results

    async def get(self, address: Address, kind: Kind, name: bytes) -> Entry | None:
        """See :class:`StateStore`."""
        return await self._gets.submit((address, *_entry_prefix(address, kind), name))

    async def _get_group(self, requests: list[_Columns]) -> list[Entry | None]:
        results: list[Entry | None] = [None] * len(requests)
        addresses, *columns = zip(*requests, strict=True)
        for number, value, due in await self._select_keys(addresses, "get", *columns):
            *_, kind, _, name = requests[number - 1]
            results[number - 1] = Entry(kind, name, value, due)
        return results

    async def scan(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """See :class:`StateStore`."""
        return await self._scans.submit((address, *_entry_prefix(address, kind), start, end, limit), size=100 * limit)

    async def _scan_group(self, requests: list[_Columns]) -> list[list[Entry]]:
        results: list[list[Entry]] = [[] for _ in requests]
        addresses, *columns = zip(*requests, strict=True)
        for number, name, value, due in await self._select_keys(addresses, "scan", *columns):
            results[number - 1].append(Entry(requests[number - 1][3], name, value, due))
        return results

    async def scan_page(self, address: Address, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]:
        """See :class:`BaseStore`."""
        columns = zip((*_entry_prefix(address, "item"), start, end, MEASURED_PAGE_ENTRIES))
        rows = await self._select_keys([address], "scan", *columns, within=_LIMIT_TO_PAGE_BYTES)
        has_more = len(rows) == MEASURED_PAGE_ENTRIES or (bool(rows) and len(rows) < rows[0][2])
        return [Entry("item", name, value) for name, value, _ in rows], has_more

    async def scan_back(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """See :class:`StateStore`."""
        rows = await self._select_keys([address], "scan_back", *_entry_prefix(address, kind), start, end, limit)
        return [Entry(kind, *row) for row in rows]

    async def keys(self, component: str, start: bytes, limit: int) -> list[bytes]:
        """See :class:`StateStore`."""
        return [key for (key,) in await self._select("keys", component, start, limit)]

    async def entries(
        self, component: str, kind: Listed, of: Address | None, after: Row | None, limit: int
    ) -> list[Row]:
        """See :class:`StateStore`."""
        start = (b"", "", b"") if after is None else (after.key, _encode_slot(after.slot), after.name + b"\0")
        end = (b"\xff" * 1025, "")  # after the longest key
        if of is not None:
            end = (of.key, _entry_prefix(of, kind)[3])
            start = max(start, (*end, b""))
        select = self._select if of is None else functools.partial(self._select_keys, [of])
        rows = await select("list", component, kind, *start, *end, limit)
        return [Row(component, key, kind, _decode_slot(slot), *rest) for key, slot, *rest in rows]

    async def due(self, slot_id: SlotId, until: float) -> AsyncIterator[Due]:
        """See :class:`StateStore`. The entries come in the order of their times."""
        last, slot = (b"", "", b"", -math.inf), (slot_id[0], _encode_slot(slot_id[1]))
        is_own = functools.partial(self.owns, slot_id)  # an owner reads each entry again before it acts on it
        while True:
            rows = await self.continuity.select("due", *slot, until, DUE_PAGE_ROWS, *last, is_own=is_own)
            for row in rows:
                yield Due(*row)
            if len(rows) < DUE_PAGE_ROWS or rows[-1]["due"] > until:
                return
            last = rows[-1]

    async def first_due(self, slot_ids: Sequence[SlotId]) -> dict[SlotId, float]:
        """Return when the first entry of each slot is due, or infinity. The slots may belong to several components."""
        if not slot_ids:
            return {}
        components, slots = zip(*slot_ids, strict=True)
        arrays = text_array(components), text_array(map(_encode_slot, slots))
        [(times,)] = await self.continuity.read(_FIRST_DUE, *arrays, is_own=lambda: all(map(self.owns, slot_ids)))
        return dict(zip(slot_ids, times, strict=True))

    # Indexes

    async def search(self, range: IndexRange, limit: int, reverse: bool) -> tuple[list[Match], bytes]:
        """See :class:`IndexStore`."""
        rows = await self._select("search", range.component, range.index, range.start, range.end, limit, reverse)
        seal = rows.pop()[0] if rows and rows[-1][1] is None else b""
        return [Match(*row) for row in rows], seal

    async def count(self, range: IndexRange) -> tuple[int, bytes]:
        """See :class:`IndexStore`."""
        [(count, seal)] = await self._select("count_indexed", range.component, range.index, range.start, range.end)
        return count, seal

    async def seal(self, component: str, index: str, seal: bytes) -> None:
        """See :class:`IndexStore`."""
        async with self._upkeep_lock:
            await self.continuity.write("seal", "upkeep", lambda: (component, index, seal))

    # Writing

    async def purge(self, now: float) -> None:
        """Delete the tombstones that are an hour old at ``now``. Each still names its key, and may never see a
        commit."""
        if 0 <= now - self._purged_at < PURGE_SECONDS:
            return
        self._purged_at, deleted = now, PURGE_ROWS
        try:
            while deleted == PURGE_ROWS:
                async with self._upkeep_lock:
                    deleted = await self.continuity.write("purge", "upkeep", lambda: (now, PURGE_ROWS))
        except BaseException:
            self._purged_at = -math.inf
            raise

    def commit(self, commit: Commit) -> asyncio.Future[int]:
        """See :class:`StateStore`."""
        address = commit.address
        size = largest = len(commit.head or b"")
        overhead = 100 + len(address.key)
        for entry in commit.entries:
            size += overhead + len(entry.name)
            if entry.value:
                size += len(entry.value)
                largest = max(largest, len(entry.value))
        if largest <= self.value_max and size <= COMMIT_BYTES_MAX and len(commit.entries) <= self.entries_max:
            batcher = self._choose_commit_batcher(address.slot)
            result = batcher.submit(commit, (address.component, address.key), size)
            self._last_commits[address.slot] = batcher, result
            return result
        refusal: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        refusal.set_exception(
            LimitExceeded(
                f"a commit of {size} bytes and {len(commit.entries)} entries is too large: the limits are "
                f"{self.value_max} bytes for a value, {COMMIT_BYTES_MAX} bytes in all, and {self.entries_max} entries"
            )
        )
        return refusal

    def _choose_commit_batcher(self, slot: Slot) -> Batcher[Commit, int]:
        """Return the batcher for a commit.

        Under light load, using two batchers cuts latency. Under heavy load, using one is cheaper.
        """
        last = self._last_commits.get(slot)
        if last is not None and not last[1].done():
            # Keep the slot in one batcher. Each group of commits takes a shared lock on the slot. With two batchers,
            # one might always have that lock, and the slot's next owner would never get its exclusive lock.
            return last[0]
        return self._commit_batchers[0 if self._commit_batchers[0].is_filling_group else hash(slot) % COMMIT_BATCHERS]

    async def _commit_group(self, writer_name: str, commits: list[Commit]) -> list[int | Moved]:
        now = time.time_ns() // 1000 * 2  # versions follow the clock, so they grow even if a key's row was purged
        heads: list[_Columns] = []
        results: list[int | Moved] = []
        for index, commit in enumerate(commits):
            address, version, head = commit.address, commit.version, commit.head
            new_version = version if head is None else max(now, (version | 1) + 1) + bool(head)
            slot = _encode_slot(address.slot)
            heads.append((address.component, slot, address.key, commit.epoch, version, new_version, head, index))
            results.append(new_version)
        heads.sort()  # the order of locks
        components, slots, keys, epochs, versions, new_versions, values, indexes = zip(*heads, strict=True)
        entry_columns, entry_arrays = _entry_columns([commits[index] for index in indexes], slots)

        def arguments() -> _Columns:
            numbers = map(bigint_array, (self._fenced(components, slots, epochs), versions, new_versions))
            return text_array(components), text_array(slots), bytea_array(keys), *numbers, values, *entry_columns

        self._commits_in_flight[writer_name] = commits
        try:
            accepted = await self.continuity.write("commit", writer_name, arguments, _HEAD_ARRAYS + entry_arrays)
        finally:
            del self._commits_in_flight[writer_name]
        if b"" in values:
            self._purged_at = -math.inf  # a test's clock may be hours ahead of the time of this tombstone
        for index, is_accepted in zip(indexes, accepted, strict=True):
            if not is_accepted:
                results[index] = Moved("the slot has another owner, or the key has another version")
        return results

    # For a stopped app

    async def dump(self) -> AsyncIterator[list[Row]]:
        """See :class:`BulkStore`."""
        for first_kind in ("head", ""):
            last = ("", b"", first_kind, "", b"")
            while rows := await self._select("dump", *last):
                yield [
                    Row(component, key, kind, _decode_slot(slot), *rest) for component, key, kind, slot, *rest in rows
                ]
                last = rows[-1][:5]
        if (await self._database.fetch("SELECT to_regclass('{schema}.quorate_indexed') IS NOT NULL"))[0][0]:
            after = ("", b"")
            while rows := await self._select("dump_indexed", *after):
                yield [
                    Row(component, place[size:], "index", None, place[:size], b"") for component, place, size in rows
                ]
                after = rows[-1][:2]

    async def restore(self, rows: Sequence[Row]) -> None:
        """See :class:`BulkStore`."""
        values = [
            (row.component, row.key, row.kind, _encode_slot(row.slot), row.name, row.value, row.due) for row in rows
        ]
        if values:
            await self._select("restore", *zip(*values, strict=True))


def _entry_columns(commits: list[Commit], slots: Sequence[str]) -> tuple[_Columns, tuple[str, ...]]:
    """Return the columns of the commits' entries, and the types of those that are sent as text."""
    entries = [entry for commit in commits for entry in commit.entries]
    if not entries:
        return (None,) * len(_ENTRY_ARRAYS), _ENTRY_ARRAYS
    counts = [len(commit.entries) for commit in commits]
    kinds = [entry.kind for entry in entries]
    owners = (
        bigint_array(range(1, len(commits) + 1), counts),
        text_array([commit.address.component for commit in commits], counts),
        bytea_array([commit.address.key for commit in commits], counts),
    )
    names, values = bytea_array([entry.name for entry in entries]), [entry.value for entry in entries]
    if kinds.count("index") == len(kinds):  # index rows have neither a slot nor a time
        return (*owners, text_array(kinds), None, names, empty_bytea_array(values), None), _INDEX_ARRAYS
    entry_slots = [
        slot if entry.kind in TIMED else ""
        for commit, slot in zip(commits, slots, strict=True)
        for entry in commit.entries
    ]
    dues = [entry.due for entry in entries]
    return (*owners, text_array(kinds), text_array(entry_slots), names, values, dues), _ENTRY_ARRAYS


def _entry_prefix(address: Address, kind: Kind) -> tuple[str, bytes, str, str]:
    return address.component, address.key, kind, _encode_slot(address.slot) if kind in TIMED else ""


def _encode_slot(slot: Slot | None) -> str:
    """
    >>> _encode_slot(17), _encode_slot("17"), _encode_slot(None)
    ('17', '@17', '')
    """
    return str(slot) if isinstance(slot, int) else "" if slot is None else f"@{quote(slot)}"


def _decode_slot(text: str) -> Slot | None:
    return unquote(text[1:]) if text.startswith("@") else int(text) if text else None
