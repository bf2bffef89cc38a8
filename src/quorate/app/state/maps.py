"""The maps of a key, as ``self.state.map()`` returns them."""

from __future__ import annotations

import weakref
from collections.abc import AsyncIterator
from typing import Any, Final, Protocol, final
from urllib.parse import quote

import msgspec

from quorate._switches import check_switch
from quorate.app.core._core import Changes
from quorate.app.core.records.head import Head
from quorate.app.model.definition import Definition
from quorate.app.model.listing import Listing
from quorate.app.model.state import StateMap
from quorate.app.state.key import KeyState, MapReader
from quorate.app.state.store import Entry, Kind
from quorate.app.values.hidden import conceal_error
from quorate.app.values.unknown import Renamed
from quorate.client.keys import prefix_end
from quorate.errors import InvalidArgument, Rejected
from quorate.values.annotations import name_of

__all__ = ["StoredMap"]


PAGE_ITEMS: Final = 256
MAP_NAME_BYTES_MAX: Final = 100
MAP_KEY_BYTES_MAX: Final = 512


class View(Protocol):
    """What a map needs of :class:`StateView`."""

    key: KeyState
    definition: Definition
    attempted_writes: int
    has_unknown_items: bool

    def encode(self, value: Any, expected: Any) -> tuple[bytes, str]: ...
    def keep_unknown(self, stored: bytes, data: bytes, type: Any, advice: str) -> bytes: ...
    async def prepare_read(self) -> None: ...
    def transaction(self) -> Changes | None: ...
    def sees_pending(self) -> bool: ...
    def head(self) -> Head: ...
    async def prepare(self, *, value_bytes: int = 0) -> None: ...
    def edit(self) -> Changes: ...
    async def save(self, changes: Changes) -> None: ...


@final
class StoredMap[T](StateMap[T]):
    """An item is the entry ``<map>/<generation>/<key>``. Clearing a map starts its next generation."""

    def __init__(self, view: View, name: str, type: type[T]) -> None:
        self._view = view
        self._name = name
        self._quoted = quote(_encode_text(name, "name of a map", MAP_NAME_BYTES_MAX), safe="").encode()
        self._type = type

    def _generation(self, head: Head) -> int:
        changes = self._view.transaction()
        if changes is not None and (changes.incarnation or self._name in changes.generations):
            return changes.generations.get(self._name, changes.incarnation)
        return head.generation(self._name)

    def _entry_name(self, head: Head, key: str) -> bytes:
        encoded = _encode_text(key, "key of a map", MAP_KEY_BYTES_MAX)
        return b"%b/%d/%b" % (self._quoted, self._generation(head), encoded)

    def _decode(self, key: str, data: bytes) -> T:
        codec = self._view.definition.extensions.codec
        _, decode, unknown = codec.decoder_for(self._type)
        try:
            value: T = decode(data)
            if unknown is not None and unknown.refuse_renamed(data, value, codec.convert):
                self._view.has_unknown_items = True
        except msgspec.DecodeError as error:
            conceal_error(error, data)
            advice = (
                "Put the old field back into the class, with a default, and keep the new one beside it"
                if isinstance(error, Renamed)
                else "Use a type that accepts the stored items"
            )
            raise InvalidArgument(
                f"the item {key!r} in the map {self._name!r} of {self._view.key.shown} does not fit "
                f"{getattr(self._type, '__name__', self._type)}: {error}. {advice}"
            ) from None
        return value

    async def get(self, key: str, *, default: T | None = None) -> Any:
        data = await self._load(key)
        return default if data is None else self._decode(key, data)

    async def _load(self, key: str) -> bytes | None:
        view = self._view
        await view.prepare_read()
        name, changes = self._entry_name(view.head(), key), view.transaction()
        entry = None if changes is None else changes.entries.get(("item", name))
        entry = entry or await view.key.get("item", name, pending=view.sees_pending())
        return None if entry is None else entry.value

    async def put(self, key: str, value: T) -> None:
        self._view.attempted_writes += 1
        view = self._view
        data, misfit = view.encode(value, self._type)
        if misfit:
            raise InvalidArgument(
                f"the item {key!r} does not fit the map {self._name!r} of {view.key.shown}, which holds "
                f"{name_of(self._type)}: {misfit}. Convert the value, or pass its type to state.map()"
            )
        if view.has_unknown_items and (stored := await self._load(key)) is not None:
            data = view.keep_unknown(stored, data, self._type, "delete the item before you put it")
        await self._write(key, data)

    async def delete(self, key: str) -> None:
        self._view.attempted_writes += 1
        await self._write(key, None)

    def _edit(self) -> tuple[Changes, Head]:
        key = self._view.key
        if key.unused_maps:
            key.unused_maps.pop(self._name, None)
        changes = self._view.edit()
        changes.is_write = True
        return changes, key.latest

    async def _write(self, key: str, data: bytes | None) -> None:
        await self._view.prepare()
        changes, head = self._edit()
        changes.add(Entry("item", self._entry_name(head, key), data))
        if data is not None and (changes.incarnation or not head.generations):  # only keys with a head are listed
            changes.generations.setdefault(self._name, self._generation(head))
        await self._view.save(changes)

    async def clear(self) -> None:
        self._view.attempted_writes += 1
        await self._view.prepare()
        key = self._view.key
        if key.size > key.slot.storage.store.value_max // 2:  # the head gets the name of this map
            await self._view.prepare(value_bytes=sum(map(len, key.latest.value)) + len(self._quoted))
        changes, head = self._edit()
        changes.add(Entry("sweep", self._entry_name(head, ""), b"", 0.0))
        changes.generations[self._name] = self._generation(head) + 1
        await self._view.save(changes)

    def items(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[tuple[str, T]]:
        check_switch("reverse", reverse)
        stored = self._read(prefix, after, reverse, limit)
        return Listing((key, self._decode(key, data)) async for key, data in stored)

    def keys(
        self, prefix: str = "", *, after: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> Listing[str]:
        check_switch("reverse", reverse)
        return Listing(key async for key, _ in self._read(prefix, after, reverse, limit))

    async def _read(
        self, prefix: str, after: str | None, reverse: bool, limit: int | None
    ) -> AsyncIterator[tuple[str, bytes]]:
        if limit is not None and (type(limit) is not int or limit < 0):
            raise InvalidArgument(f"invalid limit={limit!r}: expected an integer of at least 0, or None")
        await self._view.prepare_read()
        head, state = self._view.head(), self._view.key
        reader = MapReader(self._entry_name(head, ""))
        readers = state.map_readers = state.map_readers or weakref.WeakSet()  # an iteration may be left unfinished
        readers.add(reader)
        start = self._entry_name(head, prefix)
        end = prefix_end(start)
        if after is not None:
            last = self._entry_name(head, after)
            start, end = (start, min(end, last)) if reverse else (max(start, last + b"\0"), end)
        size = PAGE_ITEMS if limit is None else min(limit, PAGE_ITEMS)
        while start < end and limit != 0:
            unsaved = self._unsaved()  # first, because a commit that ends during the scan leaves the queue
            if reverse:
                storage = state.slot.storage
                page = await storage.read(storage.store.scan_back(state.address, "item", start, end, size))
            else:
                page = await state.scan("item", start, end, size)
            if reader.is_cleared or state.committed.incarnation > int(reader.generation.split(b"/")[1]):
                raise Rejected(
                    f"the map {self._name!r} of {state.shown} was cleared while items() was reading it: start again"
                )
            low, high = start, end
            if len(page) == size:
                low, high = (page[-1].name, end) if reverse else (start, page[-1].name + b"\0")
            page += [entry for entry in unsaved.values() if entry.kind == "item" and low <= entry.name < high]
            for name, data in sorted({entry.name: entry.value for entry in page}.items(), reverse=reverse):
                if data is not None and limit != 0:
                    limit = None if limit is None else limit - 1
                    yield name[len(reader.generation) :].decode(), data
            start, end = (start, low) if reverse else (high, end)
            size = PAGE_ITEMS

    def _unsaved(self) -> dict[tuple[Kind, bytes], Entry]:
        """Return the entries that the current context sees and the store may not have yet."""
        entries: dict[tuple[Kind, bytes], Entry] = {}
        for batch in self._view.key.queue if self._view.sees_pending() else ():
            entries.update(batch.entries)
        changes = self._view.transaction()
        return entries if changes is None else entries | changes.entries


def _encode_text(text: str, role: str, bytes_max: int) -> bytes:
    try:
        data = str.encode(text)
    except TypeError, UnicodeError:
        raise InvalidArgument(f"invalid {role} {text!r}: expected text that UTF-8 can encode") from None
    if len(data) > bytes_max:
        raise InvalidArgument(f"the {role} has {len(data)} bytes: expected at most {bytes_max}")
    return data
