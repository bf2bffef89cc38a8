"""The default store: state lives in the coordination service, and the claim of a slot is its fence.

::

    state/<component>/<key>                         the head; its version is the row's revision
    reminders/<component>/<slot>/<name>/<key>       the due time, as a JSON number
    timed/<component>/<slot>/<kind>/<key>/<name>    the due time in 8 bytes, then the value
    entries/<component>/<kind>/<key>/<name>         the value
    search/<component>/<name><key>                  the length of the name, in decimal digits
    seals/<component>/<index>                       the seal of an index

All parts but the last are percent-encoded.
"""

from __future__ import annotations

import asyncio
import bisect
import copy
import functools
import logging
import math
import re
import struct
import time
from collections.abc import AsyncIterator, Container, Mapping, Sequence
from typing import Any, Final, TypeAlias, cast, final, get_args
from urllib.parse import quote, unquote, unquote_to_bytes

from quorate.aio import Client
from quorate.api import op
from quorate.app.common.batches import read_each
from quorate.app.core._core import FULL_COMMITS, GROUP_BYTES_MAX, BaseClusterStore, encode_entry, entry_row
from quorate.app.core.records.runs import ERASURE, erasure_name
from quorate.app.core.records.slots import Declaration, Slot, SlotId, claim_key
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
from quorate.app.stores.reserve import StoreUsage, commit_with_reserve, read_usage, warn_full
from quorate.app.stores.reverse_scan import read_backward
from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.client.native import NativeBackend
from quorate.engine._engine import Cork
from quorate.engine.shutdown import is_over
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    Moved,
    NodeFailed,
    Rejected,
    SessionLost,
    Unsupported,
)
from quorate.store import KeyValue, commands
from quorate.store.views import Limit

__all__ = ["ClusterRows", "ClusterStore"]

PAGE_ROWS: Final = 1000
FIRST_PAGE_ROWS: Final = 16
DUE_PAGE_ROWS: Final = 128
SURVEYED_SLOTS_MIN: Final = 4
"""If a page has the rows of fewer slots, it is faster to read each slot by itself, and many at a time."""
SKIP_ROWS: Final = 64
"""The page size of a scan that jumps over most rows. It is small, because the rest of each page may be wasted."""
PAGE_BYTES: Final = 4 << 20
TRANSACTIONS_MAX: Final = 32
"""The maximum number of transactions in flight. Further commits wait, and share the next one."""
BUSY_LOADS: Final = 2
"""With this many loads and commits in flight, further loads from one pass of the event loop are sent together."""
SHARED_LOADS_MAX: Final = 64
"""The maximum number of loads in one group."""
BUSY_COMMITS: Final = 16
"""With this many commits in flight, new commits wait so that they can share a transaction.

Sharing pays, because the overhead of one transaction equals the processor time of five commits.
"""
LINGER_SECONDS: Final = 0.002
"""How long commits wait to share a transaction.

They are sent earlier if ``FULL_COMMITS`` are waiting, or if fewer than ``BUSY_COMMITS`` are still in flight.
"""

_TIME: Final = struct.Struct(">d")

_log = logging.getLogger("quorate.app")


type _Request = tuple[Commit, float, object]
_RowFuture: TypeAlias = asyncio.Future[tuple[int, bytes]]
type _Load = tuple[bytes, float, _RowFuture]
"""The name of a row, the timeout, and the future for its version and its bytes."""


@final
class ClusterStore(BaseClusterStore, BaseStore):
    """A :class:`StateStore` in the namespace of an app. Commits that arrive together share a transaction."""

    def __init__(self, client: Client) -> None:
        super().__init__(client._core)
        self._client = client
        self._prefix, backend = client._core.prefix, client._core.backend
        self._native = backend if isinstance(backend, NativeBackend) else None
        self._cork = Cork()
        self._large_components: set[str] = set()
        self._queued_loads: list[_Load] = []
        self._loads_in_flight = self._commits_in_flight = 0
        self._linger: asyncio.TimerHandle | None = None
        self._operations_max = client.capabilities.transaction_operations
        self.entries_max = self._operations_max - 2  # two go to the slot's claim and the key's main row
        self.value_max = client.capabilities.value_max - _TIME.size

    async def take(self, slot_id: SlotId, epoch: int) -> None:
        """Do nothing. Each commit checks that this worker still owns the slot, so former owners are already refused."""

    async def take_many(self, epochs: Mapping[SlotId, int]) -> set[SlotId]:
        """Like :meth:`take`, for many slots. Returns those that were taken."""
        return set(epochs)

    # Reading

    def load(self, address: Address) -> asyncio.Future[tuple[int, bytes]]:
        """See :class:`StateStore`."""
        return self._load_row(_head_folder(self._prefix, address.component) + address.key)

    async def get(self, address: Address, kind: Kind, name: bytes) -> Entry | None:
        """See :class:`StateStore`."""
        version, value = await self._load_row(entry_row(address, kind, name, self._prefix))
        return _decode_entry(kind, name, value) if version else None

    def _load_row(self, name: bytes) -> _RowFuture:
        """Return the version and the value of a row. A missing row has the version 0."""
        future: _RowFuture = asyncio.Future(loop=self._loop)
        is_busy = self._loads_in_flight + self._commits_in_flight >= BUSY_LOADS
        self._loads_in_flight += 1
        if is_busy and self._native is not None:
            if not self._queued_loads:
                self._loop.call_soon(self._start_loads, self._native)
            self._queued_loads.append((name, self._timeout(), future))
        else:
            self._client._runner.launch(self._load(name, self._timeout(), future))
        return future

    def _start_loads(self, backend: NativeBackend) -> None:
        loads, self._queued_loads = self._queued_loads, []
        self._cork.begin()
        try:
            for start in range(0, len(loads), SHARED_LOADS_MAX):
                self._client._runner.launch(self._load_together(backend, loads[start : start + SHARED_LOADS_MAX]))
        finally:
            if self._cork.end():
                self._cork.flush()

    def _load_together(self, backend: NativeBackend, loads: list[_Load]) -> Flow[None]:
        """Read several rows together. After an error, each load is retried alone, with the time that it has left."""
        names, timeouts, futures = zip(*loads, strict=True)
        began = time.monotonic()
        try:
            rows = yield from backend.get_many(list(names), min(timeouts))
        except Exception as error:
            for name, timeout, future in loads:
                if (seconds_left := began + timeout - time.monotonic()) > 0:
                    self._client._runner.launch(self._load(name, seconds_left, future))
                else:
                    self._fail_load(future, copy.copy(error))  # a copy, because each caller adds its key to the message
        else:
            for future, row in zip(futures, rows, strict=True):
                self._end_load(future, row)

    def _load(self, name: bytes, timeout: float, future: _RowFuture) -> Flow[None]:
        try:
            row = yield from self._client._core.backend.get(name, False, timeout)
        except Exception as error:
            self._fail_load(future, error)
        else:
            self._end_load(future, row)

    def _end_load(self, future: _RowFuture, row: KeyValue | None) -> None:
        self._loads_in_flight -= 1
        if not future.done():
            future.set_result((0, b"") if row is None else (row.mod_revision, row.value))

    def _fail_load(self, future: _RowFuture, error: Exception) -> None:
        self._loads_in_flight -= 1
        if not (future.done() or is_over()):
            future.set_exception(error)

    async def scan(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """See :class:`StateStore`."""
        prefix = entry_row(address, kind, b"")
        rows = await self._range(prefix + start, prefix + end, limit)
        return [_decode_entry(kind, row.key[len(prefix) :], row.value) for row in rows]

    async def scan_page(self, address: Address, start: bytes, end: bytes, limit: int) -> tuple[list[Entry], bool]:
        """See :class:`BaseStore`. Only Quorate's own nodes limit the bytes of an answer."""
        core = self._client._core
        prefix = entry_row(address, "item", b"", core.prefix)
        limit, skip = MEASURED_PAGE_ENTRIES if self._client.capabilities.service == "quorate" else limit, len(prefix)
        flow = core.backend.range(prefix + start, prefix + end, limit, False, core.seconds(self._timeout()))
        page = await self._client._runner.run(flow)
        entries, size = [], 0
        for row in page.rows:
            entries.append(Entry("item", row.key[skip:], value := row.value))
            if (size := size + len(value)) > PAGE_BYTES:  # an embedded node lends all rows, and only this copies them
                return entries, True
        return entries, page.more

    async def scan_back(self, address: Address, kind: Kind, start: bytes, end: bytes, limit: int) -> list[Entry]:
        """See :class:`StateStore`."""
        prefix = entry_row(address, kind, b"")
        rows = await self._range_back(prefix + start, prefix + end, limit)
        return [_decode_entry(kind, row.key[len(prefix) :], row.value) for row in rows]

    async def keys(self, component: str, start: bytes, limit: int) -> list[bytes]:
        """See :class:`StateStore`."""
        prefix = _head_row(Address(component, 0, b""))
        keys: list[bytes] = []
        count = min(limit, FIRST_PAGE_ROWS)
        while count:  # the values come with the keys
            rows = await self._range(prefix + (keys[-1] + b"\0" if keys else start), prefix_end(prefix), count)
            keys += [row.key[len(prefix) :] for row in rows]
            count = min(limit - len(keys), _next_page(rows)) if len(rows) == count else 0
        return keys

    async def entries(
        self, component: str, kind: Listed, of: Address | None, after: Row | None, limit: int
    ) -> list[Row]:
        """See :class:`StateStore`. Without ``of``, the slot of a daemon is a number if its name looks like one."""
        start = b""
        if after is not None:
            start = entry_row(Address(component, after.slot or 0, after.key), kind, after.name) + b"\0"
        if of is None and kind == "message":
            rows = await self._skip_scan(f"timed/{component}/", b"message/", prefix_end(b"message/"), start, limit)
        elif of is not None and kind == "reminder":
            folder = _slot_prefix("reminders", (component, of.slot))
            rows = await self._skip_scan(folder, of.key, of.key + b"\0", start, limit)
        else:
            folder = f"reminders/{component}/" if kind == "reminder" else f"entries/{component}/{kind}/"
            prefix = folder.encode() if of is None else entry_row(of, kind, b"")
            rows = await self._range(max(start, prefix), prefix_end(prefix), limit)
        daemons = [component] if of is not None and isinstance(of.slot, str) else []
        return [_decode_row(row, daemons) for row in rows]

    async def _skip_scan(self, folder: str, low: bytes, high: bytes, start: bytes, limit: int) -> list[KeyValue]:
        """Return the rows ``<folder><any part>/<rest>`` with ``low <= rest < high``, and jump over most others."""
        prefix = folder.encode()
        matches: list[KeyValue] = []
        count = SKIP_ROWS
        while len(matches) < limit and (rows := await self._range(max(start, prefix), prefix_end(prefix), count)):
            parts = {row.key[len(prefix) :].partition(b"/")[0] for row in rows}
            has_nothing_to_skip = 2 * len(parts) > len(rows)
            count = min(2 * count, _next_page(rows)) if has_nothing_to_skip else SKIP_ROWS
            for row in rows:
                part, _, rest = row.key[len(prefix) :].partition(b"/")
                if low <= rest < high:
                    matches.append(row)
                subfolder = prefix + part + b"/"
                start = prefix_end(subfolder) if rest >= high else subfolder + max(low, rest + b"\0")
        return matches[:limit]

    async def due(self, slot_id: SlotId, until: float) -> AsyncIterator[Due]:
        """See :class:`StateStore`. Only the rows of ended runs are in the order of time, so this reads all others."""
        later: Due | None = None
        for folder in ("reminders", "timed"):
            async for entry in self._read_due(_slot_prefix(folder, slot_id).encode(), until):
                if entry.due <= until:
                    yield entry
                elif later is None or entry.due < later.due:
                    later = entry
        if later is not None:
            yield later

    async def first_due(self, slot_ids: Sequence[SlotId]) -> dict[SlotId, float]:
        """Return for each slot a time before which none of its entries is due, which is infinite if it has none.

        This reads the rows of neighboring slots together. It leaves out the slots that have too many rows for that.
        """
        if self._client.capabilities.service != "consul":
            return await self._survey(slot_ids)
        # Consul sends all rows under the common prefix of a range, whatever the limit is. That pays only for a
        # component with few rows.
        groups: dict[str, list[SlotId]] = {}
        for slot_id in slot_ids:
            if slot_id[0] not in self._large_components:
                groups.setdefault(slot_id[0], []).append(slot_id)
        surveys = await read_each(groups, lambda component: self._survey(groups[component]))
        self._large_components.update(name for name, known in surveys.items() if len(known) < len(groups[name]))
        return {slot_id: due for known in surveys.values() for slot_id, due in known.items()}

    async def _survey(self, slot_ids: Sequence[SlotId]) -> dict[SlotId, float]:
        reminders, others = await asyncio.gather(
            self._survey_folder("reminders", slot_ids, DUE_PAGE_ROWS),
            self._survey_folder("timed", slot_ids, FIRST_PAGE_ROWS),  # their values may be large
        )
        return {slot_id: min(due, others[slot_id]) for slot_id, due in reminders.items() if slot_id in others}

    async def _survey_folder(self, folder: str, slot_ids: Sequence[SlotId], limit: int) -> dict[SlotId, float]:
        """Read pages of a folder, for as long as each page covers several of the slots."""
        slots = {_slot_prefix(folder, slot_id).encode(): slot_id for slot_id in slot_ids}
        unread = sorted(slots)
        first_due: dict[SlotId, float] = {}
        while unread:
            rows = await self._range(unread[0], prefix_end(unread[-1]), limit)
            # The slot of the last row in a full page may have more rows, so the next page begins with it.
            covered = len(unread) if len(rows) < limit else bisect.bisect_left(unread, _slot_prefix_of(rows[-1]))
            times = dict.fromkeys(unread[:covered], math.inf)
            for row in rows:
                if (prefix := _slot_prefix_of(row)) in times:
                    times[prefix] = min(times[prefix], _decode_due(row).due)
            first_due.update({slots[prefix]: due for prefix, due in times.items()})
            if covered < SURVEYED_SLOTS_MIN:  # this component is dense, so skip the rest of it
                dense = f"{folder}/{slots[unread[0]][0]}/".encode()
                covered = max(covered, bisect.bisect_left(unread, prefix_end(dense)))
            del unread[:covered]
        return first_due

    def due_erasures(self, slot_id: SlotId, until: float) -> AsyncIterator[Due]:
        """Yield the reminders of ended runs that are due by ``until``, and some later ones with the earliest."""
        return self._read_due(_slot_prefix("reminders", slot_id).encode() + ERASURE, until)

    async def _read_due(self, prefix: bytes, until: float) -> AsyncIterator[Due]:
        start, limit, last_name = prefix, DUE_PAGE_ROWS, b""
        while True:
            rows = await self._range(start, prefix_end(prefix), limit)
            for row in rows:
                try:
                    entry = _decode_due(row)
                except (ValueError, struct.error) as error:  # written by hand, or by a later version
                    _log.warning("ignored the row %r, which cannot be read: %s", row.key, error)
                    continue
                if last_name and entry.name != last_name:  # the rest are ended runs of later seconds
                    return
                if entry.due > until and entry.kind == "reminder" and entry.name == erasure_name(entry.due):
                    last_name = entry.name
                yield entry
            if len(rows) < limit:
                return
            start, limit = rows[-1].key + b"\0", min(2 * limit, PAGE_ROWS)

    async def _range(self, start: bytes, end: bytes, limit: int) -> list[KeyValue]:
        return await self._client.range(start, end, limit=limit, timeout=self._timeout())

    async def _range_back(self, start: bytes, end: bytes, limit: int) -> list[KeyValue]:
        if self._client.capabilities.service == "consul":  # it sends the whole range, whatever the limit is
            return (await self._range(start, end, 0))[::-1][:limit]
        return await read_backward(self._range, start, end, limit)

    async def read_usage(self) -> dict[Limit, StoreUsage]:
        """Return how full the store is, or nothing if it is not in Quorate's own nodes."""
        return {} if self._native is None else await read_usage(self._client)

    # Indexes

    async def search(self, range: IndexRange, limit: int, reverse: bool) -> tuple[list[Match], bytes]:
        """See :class:`IndexStore`."""
        prefix, read = _index_folder(range.component), self._range_back if reverse else self._range
        rows = await read(prefix + range.start, prefix + range.end, limit)
        entries = [_split_position(row.key[len(prefix) :], row.value) for row in rows]
        names = [_head_row(Address(range.component, 0, key)) for _, key in entries]
        *heads, seal = await self._values([*names, _seal_row(range.component, range.index)])
        return [Match(*entry, head) for entry, head in zip(entries, heads, strict=True)], seal

    async def count(self, range: IndexRange) -> tuple[int, bytes]:
        """See :class:`IndexStore`."""
        prefix = _index_folder(range.component)
        count = await self._client.count(prefix + range.start, prefix + range.end)
        return count, (await self._values([_seal_row(range.component, range.index)]))[0] if range.index else b""

    async def seal(self, component: str, index: str, seal: bytes) -> None:
        """See :class:`IndexStore`."""
        row = _seal_row(component, index)
        await commit_with_reserve(self._client.transaction().then(op.put(row, seal) if seal else op.delete(row)))

    async def _values(self, names: list[bytes]) -> list[bytes]:
        rows = await asyncio.gather(*map(self._client.get, names))
        return [b"" if row is None else row.value for row in rows]

    # Writing

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._requests:
            self._is_busy = len(self._requests) > 1
        while self._requests and self._transactions < TRANSACTIONS_MAX:
            if len(self._requests) < FULL_COMMITS and self._commits_in_flight >= BUSY_COMMITS:
                self._linger = self._linger or self._loop.call_later(LINGER_SECONDS, self._end_linger)
                return
            self._start(self._next_group(self._operations_max))
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    def _end_linger(self) -> None:
        self._linger = None
        if self._requests and self._transactions < TRANSACTIONS_MAX:
            self._start(self._next_group(self._operations_max))
        self._flush()

    def _start(self, group: list[_Request]) -> None:
        self._transactions += 1
        self._commits_in_flight += len(group)
        self._client._runner.launch(self._write(group))

    def _write(self, group: list[_Request]) -> Flow[None]:
        try:
            revision = yield from self._transact(group)
        except Exception as error:
            self._loop.call_soon(self._fail, group, error)  # a key may still be handing its commit over
        else:
            self._acknowledge(group, revision)
            self._ended(group)

    def _fail(self, group: list[_Request], error: Exception) -> None:
        if len(group) > 1 and isinstance(error, (Moved, LimitExceeded, InvalidArgument)):  # find the refused one
            for request in group:
                self._start([request])
        else:
            failure = Indeterminate(str(error)) if isinstance(error, (NodeFailed, SessionLost)) else error
            if isinstance(error, InvalidArgument):  # too many operations, or too long a row
                failure = LimitExceeded(str(error))
            for request in group:
                self._refuse(request, copy.copy(failure))  # callers add their key to the message
        self._ended(group)

    def _ended(self, group: list[_Request]) -> None:
        self._transactions -= 1
        self._commits_in_flight -= len(group)
        self._flush_soon()

    def _transact(self, group: list[_Request]) -> Flow[int]:
        core = self._client._core
        conditions, writes, timeout = self._encode(group, _fence, _head_folder)
        try:
            committed = yield from core.transact(conditions, writes, [], timeout)
        except LimitExceeded as full:
            if not all(commit.is_deletion for commit, _, _ in group):
                raise
            committed = yield from core.transact(conditions, writes, [], timeout, reserve=True)
            warn_full(full)
        if not committed.succeeded:
            raise Moved("the slot has another owner, or the key has another version")
        return committed.revision


@final
class ClusterRows:
    """The same rows as a :class:`BulkStore`. It writes only while the conditions in ``fence`` hold.

    ``declarations`` tell it the daemons, whose slots are names even if they look like numbers.
    """

    def __init__(self, client: Client, declarations: Mapping[str, Declaration], *fence: op.Condition) -> None:
        self._client = client
        self._daemons = {name for name, declaration in declarations.items() if declaration.kind.startswith("daemon")}
        self._fence = fence

    async def dump(self) -> AsyncIterator[list[Row]]:
        """See :class:`BulkStore`."""
        for prefix in (b"state/", b"entries/", b"reminders/", b"timed/", b"search/"):
            start, limit = prefix, FIRST_PAGE_ROWS
            while rows := await self._client.range(start, prefix_end(prefix), limit=limit):
                yield [_decode_row(row, self._daemons) for row in rows]
                start = rows[-1].key + b"\0"
                limit = _next_page(rows)

    async def restore(self, rows: Sequence[Row]) -> None:
        """See :class:`BulkStore`."""
        writes: list[op.Operation[Any]] = []
        size, operations_max = 0, self._client.capabilities.transaction_operations - len(self._fence)
        for row in rows:
            address, value = Address(row.component, row.slot or 0, row.key), row.value
            if row.kind == "head":
                key = _head_row(address)
            else:
                key = entry_row(address, row.kind, row.name)
                value = None if value is None else encode_entry(Entry(row.kind, row.name, value, row.due))
            length = len(key) + len(value or b"")
            if writes and (len(writes) >= operations_max or size + length > GROUP_BYTES_MAX):
                await self._write(writes)
                writes, size = [], 0
            writes.append(op.delete(key) if value is None else op.put(key, value))
            size += length
        if writes:
            await self._write(writes)

    async def _write(self, writes: list[op.Operation[Any]]) -> None:
        if not await self._client.transaction().when(*self._fence).then(*writes).commit():
            raise Rejected("another command has started to change the state of the app: let that one finish")


def _next_page(rows: list[KeyValue]) -> int:
    """Return how many rows like these fit into a page."""
    return min(PAGE_ROWS, 1 + PAGE_BYTES // max(len(row.key) + len(row.value) for row in rows))


@functools.lru_cache(maxsize=4096)
def _fence(prefix: bytes, component: str, slot: Slot, epoch: int) -> bytes:
    return commands.compare(prefix + claim_key(component, slot).encode(), "create_revision", "==", epoch)


def _head_row(address: Address) -> bytes:
    return _head_folder(b"", address.component) + address.key


@functools.lru_cache(maxsize=1024)
def _head_folder(prefix: bytes, component: str) -> bytes:
    return b"%bstate/%b/" % (prefix, component.encode())


def _index_folder(component: str) -> bytes:
    return b"search/%b/" % component.encode()


def _seal_row(component: str, index: str) -> bytes:
    return f"seals/{component}/{index}".encode()


def _split_position(position: bytes, value: bytes) -> tuple[bytes, bytes]:
    return position[: int(value)], position[int(value) :]


def _slot_prefix(folder: str, slot_id: SlotId) -> str:
    """
    >>> _slot_prefix("reminders", ("Cart", 17)), _slot_prefix("timed", ("Metrics", "rack 1/host 2"))
    ('reminders/Cart/17/', 'timed/Metrics/rack%201%2Fhost%202/')
    """
    component, slot = slot_id
    return f"{folder}/{component}/{slot if isinstance(slot, int) else quote(slot, safe='')}/"


def _slot_prefix_of(row: KeyValue) -> bytes:
    return b"/".join(row.key.split(b"/", 3)[:3]) + b"/"


def _decode_entry(kind: Kind, name: bytes, data: bytes) -> Entry:
    if kind == "reminder":
        return Entry(kind, name, b"", float(data))
    if kind in TIMED:
        return Entry(kind, name, data[_TIME.size :], _TIME.unpack_from(data)[0])
    return Entry(kind, name, data)


def _decode_row(row: KeyValue, daemons: Container[str]) -> Row:
    try:
        folder, name, rest = row.key.split(b"/", 2)
        component = name.decode()
        if folder == b"state":
            return Row(component, rest, "head", None, b"", row.value)
        if folder == b"search":
            name, key = _split_position(rest, row.value)
            return Row(component, key, "index", None, name, b"")
        if folder == b"entries":
            kind, key, name = rest.split(b"/", 2)
            if kind.decode() not in get_args(Kind):
                raise ValueError(f"unknown kind {kind!r}")
            return Row(component, unquote_to_bytes(key), cast(Kind, kind.decode()), None, name, row.value)
        due, text = _decode_due(row), unquote(rest.partition(b"/")[0].decode())
        slot = int(text) if re.fullmatch("0|[1-9][0-9]*", text) and component not in daemons else text
        value = _decode_entry(due.kind, due.name, row.value).value
        return Row(component, due.key, due.kind, slot, due.name, value, due.due)
    except (ValueError, struct.error) as error:
        raise Unsupported(f"cannot read the row {row.key!r}: {error}; upgrade Quorate, or delete the row") from None


def _decode_due(row: KeyValue) -> Due:
    folder, _, _, first, rest = row.key.split(b"/", 4)
    if folder == b"reminders":
        return Due(rest, "reminder", unquote_to_bytes(first) if b"%" in first else first, float(row.value))
    kind, (key, name) = first, rest.split(b"/", 1)
    if kind.decode() not in TIMED:
        raise ValueError(f"unknown kind {kind!r}")
    return Due(unquote_to_bytes(key), cast(Kind, kind.decode()), name, _TIME.unpack_from(row.value)[0])
