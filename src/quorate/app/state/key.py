"""The stored state of one key as its owner knows it, and the queue of its commits.

One commit of a key is in flight at a time. Changes that arrive meanwhile build on it and are merged into the next one.
If a commit fails, all later ones are discarded, and the key is loaded again. No task owns a commit, so no cancellation
can leave it half handled. ``core/state/commits.pxi`` queues and sends the commits.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, final

import msgspec

from quorate.app.common.entropy import random_bits
from quorate.app.common.transient import is_transient
from quorate.app.core._core import BaseKeyState, Batch, Changes, TooLarge, Window, encode_head
from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.head import EMPTY, Head, Result, decode_head
from quorate.app.core.records.rows import BUNDLE
from quorate.app.core.records.slots import SlotId
from quorate.app.model.clock import Clock
from quorate.app.state.base_store import BaseStore
from quorate.app.state.indexer import Indexer
from quorate.app.state.store import TIMED, Address, Commit, Entry, Kind, StateStore
from quorate.app.state.write_time import note_write
from quorate.client.keys import prefix_end
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    Moved,
    NotHappened,
    QuorateError,
)

__all__ = ["KeyState", "MapReader", "SlotState", "Storage", "has_eager_loads"]

SETTLED_SECONDS: Final = 600.0
"""How long an otherwise empty head stays to refuse a late commit."""
RECHECK_SECONDS: Final = 0.1
PAGE_ENTRIES: Final = 100


_log = logging.getLogger("quorate.app")


@dataclass(frozen=True, slots=True)
class Storage:
    """The store and its settings, which all keys of a worker share."""

    store: BaseStore
    clock: Clock
    locate: Callable[[Address], Address]
    """Returns a stored address with its current slot, which a migration may have changed."""
    expiries: Mapping[str, float] = field(default_factory=dict)
    """The seconds of ``expire=``, by component."""
    indexers: dict[str, Indexer] = field(default_factory=dict)
    outages: weakref.WeakSet[QuorateError] = field(default_factory=weakref.WeakSet)
    """The errors that :meth:`read` has raised because the store was unavailable. User code may pass them on."""
    window: Window = field(default_factory=Window)
    resting: dict[str, Callable[[], None]] = field(default_factory=dict)
    """The callback that wakes the expiry scan, for each component whose slots are all compact."""
    ask_task: Callable[[CallOrigin], Awaitable[bool] | None] = lambda origin: None
    """For ``origins.py``: whether a task may repeat a request, or None if the origin is not a task."""

    def note_change(self, component: str) -> None:
        """Wake the expiry scan, because a slot is new here or has changed since the last round."""
        if (wake := self.resting.pop(component, None)) is not None:
            wake()

    async def read[T](self, request: Awaitable[T]) -> T:
        """Await a request that changes no state, and note its error if the request may succeed later."""
        began = self.window.begin()
        try:
            return await request
        except (NotHappened, Indeterminate) as error:
            error._is_from_store = True
            if is_transient(error):
                self.outages.add(error)
            raise
        finally:
            self.window.end(began)


def has_eager_loads(store: StateStore) -> bool:
    """Return whether a store begins a load at once and returns a future, so that the load needs no task."""
    return not inspect.iscoroutinefunction(store.load)


@final
class SlotState:
    """The keys of one owned slot that are in use.

    ``written`` is called with the entries of each commit that may have been stored, and with whether that is certain.
    ``doubted`` is called with each key whose commit has an unknown outcome, and must arrange for the key to be loaded.
    """

    __slots__ = (
        "can_preload", "doubted", "doubts", "epoch", "expire", "indexer", "is_compact", "is_taken", "keys", "since",
        "slot_id", "storage", "written",
    )  # fmt: skip

    def __init__(
        self, storage: Storage, slot_id: SlotId, epoch: int, written: Callable[[bytes, Iterable[Entry], bool], None],
        doubted: Callable[[bytes], None],
    ) -> None:  # fmt: skip
        self.storage = storage
        self.slot_id = slot_id
        self.epoch = epoch
        self.since = storage.clock.now()
        self.written = written
        self.doubted = doubted
        self.doubts: dict[bytes, list[tuple[Kind, bytes]]] = {}
        """For each key whose last commit may or may not have happened: the names of its entries with a due time.
        """
        self.expire = storage.expiries.get(slot_id[0])
        self.indexer = storage.indexers.get(slot_id[0])
        self.is_compact = False
        """Whether the expiry scan's last round has seen every change of a key."""
        self.keys: dict[bytes, KeyState] = {}
        self.can_preload = False
        """Whether a key can be loaded without a task: the slot is taken, and the store returns futures."""
        self.is_taken = False
        storage.note_change(slot_id[0])

    async def take(self) -> None:
        """Fence the former owner. This must precede every read, or the read could miss that owner's last commit."""
        if not self.is_taken:
            await self.storage.store.take(self.slot_id, self.epoch)
            self.mark_taken(has_eager_loads(self.storage.store))

    def mark_taken(self, can_preload: bool) -> None:
        """Note that the store has fenced the former owner."""
        self.is_taken, self.can_preload = True, can_preload

    def has_open_commits(self) -> bool:
        """Return whether a commit is pending, or has an unknown outcome and may still take effect."""
        return any(state.queue or state._in_doubt for state in self.keys.values())

    def open(self, key: bytes, shown: str) -> KeyState:
        """Return the state of a key. The caller must close it."""
        state = self.keys.get(key)
        if state is None:
            state = self.keys[key] = KeyState(self, Address(*self.slot_id, key), shown, EMPTY)
        state.users += 1
        return state


@final
@dataclass(eq=False)
class MapReader:
    """An iteration over the items whose names begin with ``generation``."""

    generation: bytes
    is_cleared: bool = False
    """Whether the map may have been cleared, so that a sweep deletes these items."""


@final
class KeyState(BaseKeyState):
    """The state of one key. Its activation shares it with the outbox and with sweeps, which need no activation."""

    __slots__ = ()

    slot: SlotState
    map_readers: weakref.WeakSet[MapReader] | None

    def close(self) -> None:
        """Release one reference to the state."""
        self.users -= 1
        self._forget_if_unused()

    def _forget_if_unused(self) -> None:
        if not (self.users or self.queue or self._in_doubt):
            del self.slot.keys[self.address.key]

    # Reading

    async def load(self) -> None:
        """Read the head, unless it is known."""
        while not self.is_loaded:
            if self._loading is not None:
                self._loading.append(turn := asyncio.get_running_loop().create_future())
                await turn
                continue
            self._loading = []
            try:
                await self.slot.storage.read(self._load())
                self.is_loaded = True
            finally:
                self._end_loading()

    async def _load(self) -> None:
        await self.slot.take()
        await self._read_head()
        if self._in_doubt:
            await self._settle()

    async def _read_head(self) -> None:
        self._set_head(*await (self._take_preload() or self.slot.storage.store.load(self.address)))

    def _try_head(self, version: int, data: bytes) -> None:
        """Use the result of a preload. If it cannot be read, the next :meth:`load` reports that."""
        try:
            self._set_head(version, data)
        except InvalidArgument:
            return
        self.is_loaded = True

    def _set_head(self, version: int, data: bytes) -> None:
        try:
            self.committed = self.latest = decode_head(data)
        except msgspec.DecodeError as error:
            raise InvalidArgument(
                f"the stored state of {self.shown} cannot be read: {error}. A later version of Quorate or another "
                "program has written it: upgrade this worker, or restore a backup"
            ) from None
        self._version, self.size = version, len(data)

    async def _settle(self) -> None:
        """Give the head a new version, so that a commit with an unknown outcome cannot take effect later."""
        storage = self.slot.storage
        while self._in_doubt:
            changes, version = Changes(), self._version
            if not self.size:
                changes = Changes(results=(Result("", 0, storage.clock.now() + SETTLED_SECONDS, msgspec.Raw(b"\xc0")),))
            head = changes.apply(self.address, self.committed)
            entries = list(changes.entries.values())
            self.slot.written(self.address.key, entries, False)
            commit = Commit(self.address, self.slot.epoch, version, encode_head(head), entries, is_deletion=True)
            try:
                self._version = await storage.store.commit(commit)
            except Moved:
                await self._read_head()  # that commit may have arrived just now
                if self._version == version:
                    raise
            else:
                self.committed = self.latest = head
                self._in_doubt = False
        # The commit with the unknown outcome can no longer take effect. But it may have done so after its entries were
        # last read, so have them read again.
        self._schedule_recheck(self.slot.doubts.pop(self.address.key))

    def _schedule_recheck(self, names: list[tuple[Kind, bytes]]) -> None:
        soon = self.slot.storage.clock.now() + RECHECK_SECONDS
        self.slot.written(self.address.key, [Entry(*name, b"", soon) for name in names], False)

    async def get(self, kind: Kind, name: bytes, *, pending: bool = True) -> Entry | None:
        """Return an entry, by default as it will be after the pending commits."""
        await self.load()
        if kind == "failed" and self.latest.is_erasing:
            return None
        if (entry := self.in_memory(kind, name, pending)) is not None:
            return None if entry.value is None else entry
        return await self.slot.storage.read(self.slot.storage.store.get(self.address, kind, name))

    async def scan(self, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """Return committed entries; see :meth:`StateStore.scan`."""
        await self.load()
        return await self.slot.storage.read(self.slot.storage.store.scan(self.address, kind, start, end, limit))

    async def messages_of(self, pair: bytes, limit: int) -> list[Entry]:
        """Return the first committed messages from this key to one receiver. ``pair`` is from ``pair_name``."""
        if self.is_loaded and (entries := self._cached_messages(pair)) is not None:
            return entries[:limit]
        return await self.scan("message", pair, prefix_end(pair), limit)

    async def scan_page(self, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]:
        """Return committed items; see :meth:`BaseStore.scan_page`."""
        await self.load()
        return await self.slot.storage.read(self.slot.storage.store.scan_page(self.address, start, end, limit))

    # Writing

    async def commit(self, changes: Changes) -> None:
        """Store changes, and wait until they are durable."""
        if not self.is_loaded:
            await self.load()
        await self.submit(changes).wait()

    def _add_fields(self, changes: Changes) -> None:
        """Add the time of a write, and the series of a key's first message."""
        storage = self.slot.storage
        note_write(changes, self.latest, self.slot.expire, storage.clock.now())
        if changes.messages and not self.latest.sent:
            changes.fields["series"] = random_bits(62) + 1

    def _bundle(self, head: Head, changes: Changes) -> Batch:
        """Store more reminders than fit into a commit as one entry, and then expand that entry."""
        entries_max = self.slot.storage.store.entries_max
        reminders = [entry for entry in changes.entries.values() if entry.kind == "reminder"]
        entries = {name: entry for name, entry in changes.entries.items() if entry.kind != "reminder"}
        entries["bundle", BUNDLE] = Entry("bundle", BUNDLE, msgspec.msgpack.encode(reminders), 0.0)
        if len(entries) > entries_max:
            raise TooLarge(
                f"a commit of {self.shown} has {len(changes.entries)} map items, messages and other entries, and this "
                f"store takes {entries_max}; nothing was stored: spread the work over several calls"
            )
        batch = self._enqueue(msgspec.structs.replace(head, has_bundle=True), entries, changes.is_deletion)
        self._expand(reminders)
        return batch

    def _expand(self, reminders: list[Entry]) -> Batch:
        step = self.slot.storage.store.entries_max
        for start in range(0, len(reminders), step):
            self._enqueue(self.latest, Changes(*reminders[start : start + step]).entries, True)
        head = msgspec.structs.replace(self.latest, has_bundle=False, is_erasing=False)
        return self._enqueue(head, Changes(Entry("bundle", BUNDLE, None)).entries, True)

    async def unbundle(self) -> None:
        """Delete the reminders and set-aside messages from before an erase, and finish the expansion of a bundle.

        This must precede any use of reminders, and setting a message aside.
        """
        while True:
            await self.load()
            head = self.latest
            if head.is_erasing and self.committed.incarnation != head.incarnation:  # reminders may be in flight
                await self.queue[-1].wait()
                continue
            erased = await self._erased_entries() if head.is_erasing else []
            entry = None if erased else await self.get("bundle", BUNDLE)
            if entry is None and not head.has_bundle:
                return
            # Another task may have done the same meanwhile. Calls change other fields, and must not hold this up.
            if not self.is_loaded or (self.latest is not head and not self._is_still_erasing(head)):
                continue
            if not erased:
                break
            await self.submit(Changes(*erased)).wait()
        was_idle = not self.queue
        batch = self._expand(msgspec.msgpack.decode(entry.value, type=list[Entry]) if entry and entry.value else [])
        if was_idle:
            self._send()
        await batch.wait()

    def _is_still_erasing(self, head: Head) -> bool:
        return head.is_erasing and self.latest.is_erasing and self.latest.incarnation == head.incarnation

    async def _erased_entries(self) -> list[Entry]:
        """Return the deletions of the first reminders or set-aside messages."""
        storage = self.slot.storage
        limit = min(storage.store.entries_max, PAGE_ENTRIES)
        rows = await storage.read(storage.store.entries(self.address.component, "reminder", self.address, None, limit))
        if rows:
            return [Entry("reminder", row.name, None) for row in rows]
        return [Entry("failed", entry.name, None) for entry in await self.scan("failed", b"", b"\xff", limit)]

    def _tell_readers(self, batch: Batch) -> None:
        for reader in self.map_readers or ():
            reader.is_cleared |= ("sweep", reader.generation) in batch.entries

    def _fail(self, batch: Batch, cause: BaseException) -> None:
        size, size_max = batch.size + len(batch.data or b""), self.slot.storage.store.value_max
        if isinstance(cause, Moved):
            error: QuorateError = Moved(
                f"{self.shown} does not belong to this worker any more (epoch {self.slot.epoch}), or another program "
                "has changed its stored state; nothing was written"
            )
        elif isinstance(cause, LimitExceeded) and size > size_max:
            error = TooLarge(
                f"a commit of {self.shown} has {size} bytes, but the store takes about {size_max} bytes: {cause}"
            )
        elif isinstance(cause, QuorateError):
            error = cause
        else:
            error = Indeterminate(f"the store of {self.shown} raised {cause!r}; the commit may have happened")
            _log.warning("%s", error, exc_info=cause)
        error._is_from_store = True
        discarded, self.queue = self.queue, []
        self.failures += 1
        self.is_loaded = False
        self._forget_entries()
        self._in_doubt = isinstance(error, Indeterminate)
        # Have the entries with a due time read again. A failed commit may have stored one after all. Or an attempt has
        # seen one as deleted by a pending commit, and that deletion has now failed.
        names = [(kind, name) for failed in (batch, *discarded) for kind, name in failed.entries if kind in TIMED]
        if self._in_doubt:
            self.slot.doubts[self.address.key] = names
            self.slot.doubted(self.address.key)
        else:
            self._schedule_recheck(names)
        batch.finish(error)
        for later in discarded:
            later.finish(self.discarded())

    def discarded(self) -> Moved:
        """Return the error of an invocation that built on a failed commit. Callers send it again."""
        return Moved(f"an earlier commit of {self.shown} has failed, so this call was discarded; try again")
