"""The conformance suite for a :class:`~quorate.app.StateStore`. It needs no plugin for asynchronous tests."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, get_args

from quorate.app.core.records.slots import SlotId
from quorate.app.state.base_store import with_defaults
from quorate.app.state.store import (
    TIMED,
    Address,
    Commit,
    Due,
    Entry,
    IndexRange,
    IndexStore,
    Kind,
    Listed,
    Match,
    Row,
    StateStore,
)
from quorate.errors import LimitExceeded, Moved

__all__ = ["StateStoreSuite"]

ANNA: Final = Address("Cart", 1, b"anna")
BEN: Final = Address("Cart", 1, b"ben")
END: Final = b"\xff" * 8
NAMES: Final = [
    b"", b"\0", b"a", b"A", b"a\0b", b"a/", b"a/item/a", b"a%2F", b"..", b" ", b"\\x00", b"\xff\xfe", b"{NULL}",
    b"'; DROP TABLE quorate_heads; --", b'"$1$$', "Zoë 鍵 مفتاح 🔑".encode(),
]  # fmt: skip


def _test(check: Callable[[Any], Coroutine[Any, Any, None]]) -> Callable[[Any], None]:
    """Turn a coroutine function into a test that runs with a new store."""

    async def run(suite: StateStoreSuite) -> None:
        async with suite.open_store() as suite.store:
            suite._epochs = {}
            await check(suite)

    def test(self: StateStoreSuite) -> None:
        asyncio.run(run(self))

    return test


def _expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r:.500}, but the store returned {actual!r:.500}")


async def _outcome(commit: Awaitable[int]) -> str:
    try:
        await commit
    except Moved:
        return "Moved"
    except LimitExceeded:
        return "LimitExceeded"
    return "stored"


def _entry(kind: Kind, name: bytes, value: bytes = b"value", due: float = 1700000000.123456) -> Entry:
    return Entry(kind, name, b"" if kind == "reminder" else value, due if kind in TIMED else None)


class StateStoreSuite:
    """Tests that every store must pass. Derive a class that pytest collects, and define :meth:`open_store`.

    The tests of indexes are skipped unless the store has a method of :class:`~quorate.app.IndexStore`.

    ::

        class TestMyStore(StateStoreSuite):
            @contextlib.asynccontextmanager
            async def open_store(self):
                yield MyStore()
    """

    store: StateStore
    _epochs: dict[SlotId, int]

    def open_store(self) -> contextlib.AbstractAsyncContextManager[StateStore]:
        """Return a context manager that opens an empty store. Each test calls this once."""
        raise NotImplementedError

    async def claim(self, slot_id: SlotId) -> int:
        """Return a higher epoch for a slot. Only a store that reads the claims of a cluster has to override this."""
        return time.monotonic_ns()

    async def _take(self, address: Address) -> None:
        slot_id = (address.component, address.slot)
        epoch = self._epochs[slot_id] = await self.claim(slot_id)
        await self.store.take(slot_id, epoch)

    async def _prepare(self, address: Address, head: bytes | None, *entries: Entry) -> Commit:
        """Return a commit with the current epoch and version."""
        if (address.component, address.slot) not in self._epochs:
            await self._take(address)
        version, _ = await self.store.load(address)
        return Commit(address, self._epochs[address.component, address.slot], version, head, entries)

    async def _write(self, address: Address, head: bytes | None, *entries: Entry) -> int:
        return await self.store.commit(await self._prepare(address, head, *entries))

    async def _head(self, address: Address) -> bytes:
        return (await self.store.load(address))[1]

    async def _due(self, address: Address, until: float) -> list[Due]:
        return [entry async for entry in self.store.due((address.component, address.slot), until)]

    @_test
    async def test_new_store_is_empty(self) -> None:
        await self._take(ANNA)
        _expect(await self._head(ANNA), b"")
        _expect(await self.store.get(ANNA, "item", b"a"), None)
        _expect(await self.store.scan(ANNA, "item", b"", END, 10), [])
        _expect(await self.store.keys("Cart", b"", 10), [])
        _expect(await self._due(ANNA, 1e12), [])

    @_test
    async def test_head_is_written_kept_and_deleted(self) -> None:
        expected = b""
        for head in (None, b"", b"one", None, b"two", b"", None, b"three"):
            version = await self._write(ANNA, head, _entry("item", b"a"))
            expected = expected if head is None else head
            _expect(await self.store.load(ANNA), (version, expected))
            _expect(await self.store.keys("Cart", b"", 10), [b"anna"] if expected else [])

    @_test
    async def test_entries_of_every_kind_are_written_replaced_and_deleted(self) -> None:
        for value, due in ((b"\0one", 1700000000.123456), (b"", 0.0)):
            entries = [_entry(kind, b"a", value, due) for kind in get_args(Kind) if kind != "index"]
            await self._write(ANNA, b"head", *entries)
            await self._write(ANNA, b"")  # entries outlive the head
            _expect([await self.store.get(ANNA, entry.kind, b"a") for entry in entries], entries)
            _expect(sorted((e.kind, e.due) for e in await self._due(ANNA, due)), [(k, due) for k in sorted(TIMED)])
        for _ in range(2):
            await self._write(ANNA, None, *(Entry(entry.kind, b"a", None) for entry in entries))
            _expect({await self.store.get(ANNA, entry.kind, b"a") for entry in entries}, {None})
            _expect(await self._due(ANNA, 1e12), [])

    @_test
    async def test_former_version_stores_nothing(self) -> None:
        late = []
        for history in ([b"same"], [b"same"], [b"", b"same"]):
            late += [await self._prepare(ANNA, head, _entry("item", b"late")) for head in (b"late", b"", None)]
            for head in history:
                await self._write(ANNA, head)
            _expect({await _outcome(self.store.commit(commit)) for commit in late}, {"Moved"})
        _expect((await self._head(ANNA), await self.store.get(ANNA, "item", b"late")), (b"same", None))

    @_test
    async def test_former_owner_stores_nothing_although_its_successor_has_not_written(self) -> None:
        await self._write(ANNA, b"kept", _entry("item", b"a"))
        changes = (Entry("item", b"a", None), _entry("reminder", b"late"))
        late = [await self._prepare(key, head, *changes) for key in (ANNA, BEN) for head in (b"late", b"", None)]
        await self._take(ANNA)
        await self.store.take(("Cart", 1), self._epochs["Cart", 1])
        with contextlib.suppress(Moved):
            await self.store.take(("Cart", 1), late[0].epoch)
        _expect({await _outcome(self.store.commit(commit)) for commit in late}, {"Moved"})
        _expect((await self._head(ANNA), await self._head(BEN), await self._due(ANNA, 1e12)), (b"kept", b"", []))
        _expect(await self.store.get(ANNA, "item", b"a"), _entry("item", b"a"))
        await self._write(ANNA, b"next")

    @_test
    async def test_commit_during_a_takeover_is_seen_or_refused(self) -> None:
        for number in range(25):
            commit = await self._prepare(ANNA, b"%d" % number)
            writing = asyncio.ensure_future(_outcome(self.store.commit(commit)))
            await self._take(ANNA)
            is_seen = await self._head(ANNA) == commit.head
            _expect(await writing, "stored" if is_seen else "Moved")

    @_test
    async def test_one_of_competing_commits_wins(self) -> None:
        for turn in (b"a", b"b"):
            names = [b"%b%d" % (turn, number) for number in range(6)]
            commits = [await self._prepare(ANNA, name, _entry("item", name)) for name in names]
            outcomes = await asyncio.gather(*(_outcome(self.store.commit(commit)) for commit in commits))
            _expect(sorted(outcomes), ["Moved"] * 5 + ["stored"])
            winner = names[outcomes.index("stored")]
            _expect(await self._head(ANNA), winner)
            _expect(await self.store.scan(ANNA, "item", turn, END, 10), [_entry("item", winner)])

    @_test
    async def test_refused_and_cancelled_commits_do_not_fail_their_neighbors(self) -> None:
        addresses = [Address("Cart", number % 3, b"%d" % number) for number in range(24)]
        commits = [await self._prepare(key, key.key, _entry("item", b"a", key.key)) for key in addresses]
        await self._take(addresses[0])
        await self._write(addresses[4], b"other")
        cancelled = asyncio.ensure_future(self.store.commit(await self._prepare(BEN, b"head")))
        writing = asyncio.gather(*(_outcome(self.store.commit(commit)) for commit in commits))
        cancelled.cancel()
        entries = (self.store.get(address, "item", b"a") for address in addresses)
        for address, outcome, entry in zip(addresses, await writing, await asyncio.gather(*entries), strict=True):
            is_stale = address.slot == 0 or address == addresses[4]
            _expect((outcome, entry), ("Moved", None) if is_stale else ("stored", _entry("item", b"a", address.key)))

    @_test
    async def test_declared_limits_fit(self) -> None:
        value = random.Random(1).randbytes(self.store.value_max)
        await self._write(ANNA, value)
        await self._write(ANNA, None, _entry("message", b"a", value))
        _expect(await self._head(ANNA), value)
        _expect(await self.store.get(ANNA, "message", b"a"), _entry("message", b"a", value))
        entries = [_entry("item", b"%09d" % number) for number in range(self.store.entries_max)]
        await self._write(BEN, b"head", *entries)
        _expect(await self.store.scan(BEN, "item", b"", END, len(entries) + 1), entries)

    @_test
    async def test_oversized_commit_is_stored_or_refused_whole(self) -> None:
        many = [_entry("item", b"%d" % number) for number in range(self.store.entries_max + 10)]
        for key, entries in (
            (b"many", many),
            (b"big", [many[0], _entry("item", b"1", bytes(2 * self.store.value_max))]),
        ):
            address = Address("Cart", 1, key)
            commits = [await self._prepare(address, b"head", *entries), await self._prepare(BEN, key)]
            outcome, neighbor = await asyncio.gather(*(_outcome(self.store.commit(commit)) for commit in commits))
            _expect(neighbor, "stored")
            _expect(
                (outcome, await self._head(address), await self.store.get(address, "item", b"0")),
                ("stored", b"head", many[0]) if outcome == "stored" else ("LimitExceeded", b"", None),
            )

    @_test
    async def test_any_bytes_are_keys_and_are_listed_in_order(self) -> None:
        await self._write(Address("Carts", 1, b"other"), b"head", _entry("reminder", b"other"))
        reminder = "ü/'\0%".encode()
        for key in NAMES:
            await self._write(Address("Cart", 1, key), b"=" + key, _entry("item", key), _entry("reminder", reminder))
        for key in NAMES:
            _expect(await self._head(Address("Cart", 1, key)), b"=" + key)
            _expect(await self.store.scan(Address("Cart", 1, key), "item", b"", END, 10), [_entry("item", key)])
        keys = sorted(NAMES)
        _expect(await self.store.keys("Cart", b"", 100), keys)
        _expect(await self.store.keys("Cart", keys[3], 4), keys[3:7])
        _expect(sorted((due.key, due.name) for due in await self._due(ANNA, 1e12)), [(key, reminder) for key in keys])

    @_test
    async def test_longest_key_and_name_fit(self) -> None:
        address, name = Address("Cart", 1, random.Random(1).randbytes(1024)), random.Random(2).randbytes(1024)
        entries = [_entry("item", name), _entry("message", name, due=1.0)]
        await self._write(address, b"head", *entries)
        _expect([await self.store.get(address, entry.kind, name) for entry in entries], entries)
        _expect(await self._due(address, 1.0), [Due(address.key, "message", name, 1.0)])

    @_test
    async def test_scan_is_ordered_and_bounded(self) -> None:
        kinds: list[Kind] = ["item", "message"]
        for name in NAMES:
            await self._write(ANNA, None, *(_entry(kind, name, name) for kind in kinds))
        for kind in kinds:
            entries = [_entry(kind, name, name) for name in sorted(NAMES)]
            _expect(await self.store.scan(ANNA, kind, b"", END, 100), entries)
            _expect(await self.store.scan(ANNA, kind, entries[2].name, entries[9].name, 100), entries[2:9])
            _expect(await self.store.scan(ANNA, kind, entries[2].name, END, 3), entries[2:5])

    @_test
    async def test_due_ends_with_the_earliest_later_entry(self) -> None:
        await self._write(ANNA, None, _entry("reminder", b"a", due=40.0), _entry("message", b"b", due=20.0))
        await self._write(BEN, None, _entry("result", b"c", due=30.0), _entry("reminder", b"d", due=10.0))
        *due, later = await self._due(ANNA, 20.0)
        _expect((sorted(entry.name for entry in due), later), ([b"b", b"d"], Due(b"ben", "result", b"c", 30.0)))
        _expect(await self._due(ANNA, 0.0), [Due(b"ben", "reminder", b"d", 10.0)])

    @_test
    async def test_due_misses_nothing_while_its_caller_commits(self) -> None:
        names, step = [b"%04d" % number for number in range(1100)], self.store.entries_max
        for start in range(0, len(names), step):
            await self._write(ANNA, None, *(_entry("reminder", name, due=1.0) for name in names[start : start + step]))
        seen = []
        async for due in self.store.due(("Cart", 1), 1.0):
            seen.append(due.name)
            if len(seen) % 100 == 0:
                await self._write(ANNA, None, Entry("reminder", due.name, None))
        _expect(sorted(seen), names)

    @_test
    async def test_entries_are_listed_in_pages_across_keys_and_for_one_key(self) -> None:
        addresses = [Address("Cart", 1 + number // 70, b"%d" % number) for number in range(75)]
        kinds: list[Kind] = [*get_args(Listed), "result", "bundle"]
        entries = [_entry(kind, name) for kind in kinds for name in (b"a", b"a/b")]
        for address in (*addresses, Address("Carts", 1, b"7")):
            await self._write(address, None, *entries)
        for kind in get_args(Listed):
            for of, limit in ((None, 47), (addresses[7], 1)):
                rows: list[Row] = []
                while page := await self.store.entries("Cart", kind, of, rows[-1] if rows else None, limit):
                    _expect((len(rows) % limit, len(page) <= limit), (0, True))
                    rows += page
                expected = {
                    Row("Cart", key.key, kind, key.slot if kind in TIMED else None, entry.name, entry.value, entry.due)
                    for key in ([of] if of else addresses)
                    for entry in entries
                    if entry.kind == kind
                }
                _expect((len(rows), set(rows)), (len(expected), expected))

    @_test
    async def test_slot_identifies_only_timed_entries(self) -> None:
        addresses = [Address("Metrics", slot, b"") for slot in ("7", "rack 1", "rack 1/hôte")]
        for number, address in enumerate(addresses):
            await self._write(address, b"%d" % number, _entry("item", b"a", b"%d" % number))
            await self._write(address, None, _entry("message", b"a", due=float(number)))
        for number, address in enumerate(addresses):
            _expect(await self._head(address), b"2")
            _expect(await self.store.get(address, "item", b"a"), _entry("item", b"a", b"2"))
            _expect(await self._due(address, 10.0), [Due(b"", "message", b"a", number)])

    @_test
    async def test_scan_back_is_ordered_and_bounded(self) -> None:
        names, step = sorted({*NAMES, *(b"n/%03d" % number for number in range(300))}), self.store.entries_max
        entries = [_entry("item", name, name) for name in names]
        for start in range(0, len(entries), step):
            await self._write(ANNA, None, *entries[start : start + step])
        await self._write(BEN, None, _entry("item", b"n/999"))
        for low, high, limit in ((0, len(names) - 1, 1000), (0, len(names) - 1, 3), (2, 9, 100), (20, 290, 40)):
            page = await with_defaults(self.store).scan_back(ANNA, "item", names[low], names[high], limit)
            _expect(page, entries[low:high][::-1][:limit])

    # Indexes

    def _index_store(self) -> IndexStore | None:
        if not any(hasattr(self.store, name) for name in ("search", "seal")):
            return None  # the protocol is optional; programs that call the tests directly would not expect a skip
        if not isinstance(self.store, IndexStore):
            raise AssertionError("the store lacks one of search(), count() and seal()")
        return self.store

    @_test
    async def test_index_entries_are_searched_by_name_and_key(self) -> None:
        store, matches = self._index_store(), []
        if store is None:
            return
        await self._write(Address("Carts", 1, b"other"), b"head", Entry("index", b"i/a.", b""))
        for key in NAMES:
            names = [b"i/a.", b"i/\0%\xff'.", b"i/k%b." % key.hex().encode()]
            await self._write(Address("Cart", 1, key), b"=" + key, *(Entry("index", name, b"") for name in names))
            matches += [Match(name, key, b"=" + key) for name in names]
        matches.sort(key=lambda match: match.name + match.key)
        positions = [match.name + match.key for match in matches] + [END]
        for low, high, limit in ((0, len(matches), 100), (0, len(matches), 5), (3, 20, 100), (3, 20, 4), (7, 7, 1)):
            rows = IndexRange("Cart", "i", positions[low], positions[high])
            _expect(await store.search(rows, limit, False), (matches[low:high][:limit], b""))
            _expect(await store.search(rows, limit, True), (matches[low:high][::-1][:limit], b""))
            _expect(await store.count(rows), (high - low, b""))

    @_test
    async def test_index_entries_change_only_with_their_commit(self) -> None:
        store, rows = self._index_store(), IndexRange("Cart", "i", b"i/", b"i0")
        if store is None:
            return
        address = Address("Cart", 1, random.Random(1).randbytes(1024))
        old, new = b"i/a" + random.Random(2).randbytes(650), b"i/b."
        move = (Entry("index", old, None), Entry("index", new, b""))
        for _ in range(2):
            await self._write(address, b"one", Entry("index", old, b""), Entry("index", new, None))
        late = await self._prepare(address, b"late", *move)
        await self._take(address)
        _expect(await _outcome(self.store.commit(late)), "Moved")
        _expect(await store.search(rows, 10, False), ([Match(old, address.key, b"one")], b""))
        await self._write(address, b"two", *move, _entry("item", b"a"))
        _expect(await store.search(rows, 10, False), ([Match(new, address.key, b"two")], b""))
        await self._write(address, b"", Entry("index", new, None))
        _expect((await store.search(rows, 10, False), await store.count(rows)), (([], b""), (0, b"")))

    @_test
    async def test_seals_are_set_replaced_and_deleted(self) -> None:
        store = self._index_store()
        if store is None:
            return
        await store.seal("Carts", "i", b"other")
        await store.seal("Cart", "j", b"other")
        for seal in (b"", b"one", b"two", b""):
            await store.seal("Cart", "i", seal)
            rows = IndexRange("Cart", "i", b"i/", b"i0")
            _expect((await store.search(rows, 1, False), await store.count(rows)), (([], seal), (0, seal)))
