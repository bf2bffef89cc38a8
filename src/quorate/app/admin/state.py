"""Keys, state, reminders and messages as JSON documents, which the commands print and the console renders.

Reading never activates a key. A listing has a member ``next``: the cursor of its next page, or None on the last one.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias, final
from urllib.parse import quote, unquote

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.readers import Reader
from quorate.app.admin.requests import ParseKey, Settle
from quorate.app.core._core import sequence_of, slot_of
from quorate.app.core.records.head import EMPTY, Head, decode_head
from quorate.app.core.records.messages import PAIR_BYTES, Receipt, StoredMessage
from quorate.app.limits.records import limit_of_message
from quorate.app.state.store import Address, Listed, Row
from quorate.app.values.json import key_fields, show, timestamp, to_json
from quorate.client.keys import prefix_end
from quorate.errors import InvalidArgument, Rejected, Unreachable, Unsupported

__all__ = ["Document", "Inspector", "Stored", "address_of", "find_address", "is_built_in_record"]

Document: TypeAlias = dict[str, Any]

LISTED_MAPS_MAX: Final = 100
MESSAGES_PER_PAGE: Final = 500
MESSAGE_KINDS: Final[Sequence[Listed]] = ("failed", "message")
_BUILT_IN_RECORD_FIELDS: Final = ({"incarnation", "started"}, {"terms", "record"})
"""The field names that identify a stored value as the record of a run, or of a schedule.

Without a worker, there is no other way to tell these records from a component's state.
"""
_BUILT_IN_MAPS: Final = ("journal", "outputs", "signals")
"""The maps in which Quorate stores a run's data. Their items hold the app's encoded values as bytes."""


class Stored(NamedTuple):
    """The result of looking up a value. If there is none, ``missing`` names the first level that does not exist."""

    value: bytes | None
    missing: Literal["key", "value", "map", "item"] | None


def address_of(admin: Admin, component: str, key: bytes | None) -> Address:
    """Return the address of a stored key. A singleton has no key, and a daemon's key is its node or worker."""
    declaration = admin.declaration(component)
    if declaration.kind.startswith("singleton"):
        if key:
            raise InvalidArgument(f"{component} is a singleton: omit the key")
        return Address(component, 0, b"")
    is_daemon = declaration.kind.startswith("daemon")
    if key is None:
        missing = f"the name of a {declaration.kind.split()[2]}" if is_daemon else "a key"
        raise InvalidArgument(f"{component} needs {missing}: `quorate app keys {admin.name} {component}` lists them")
    if is_daemon:
        return Address(component, key.decode(errors="replace"), b"")
    return Address(component, slot_of(key, declaration.slots), key)


async def find_address(admin: Admin, component: str, text: bytes | None) -> Address:
    """Return the address of a key that the operator typed. Without a worker to parse it, it is taken literally."""
    if text is not None and admin.declaration(component).kind.startswith("sharded"):
        with contextlib.suppress(Unreachable):
            text = await admin.ask_any(ParseKey(component, text), bytes, lambda worker: component in worker.offers)
    return address_of(admin, component, text)


def is_built_in_record(value: bytes | msgspec.Raw) -> bool:
    """Return whether a key's value is the record of a run or a schedule, which holds the app's values as bytes."""
    with contextlib.suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        names = msgspec.msgpack.decode(value, type=dict[str, msgspec.Raw]).keys()
        return any(names >= fields for fields in _BUILT_IN_RECORD_FIELDS)
    return False


@final
class Inspector:
    """Reads the state of an app. Secrets and excluded fields are masked, unless ``reveals`` is true."""

    def __init__(self, admin: Admin, reader: Reader, *, reveals: bool = False) -> None:
        self._reveals = reveals
        self.admin: Final = admin
        self._reader = reader

    def _show(self, data: bytes | msgspec.Raw, has_encoded_values: bool) -> Any:
        return to_json(data) if self._reveals else show(data, has_encoded_values=has_encoded_values)

    async def keys(self, component: str, prefix: bytes, after: str | None, limit: int) -> Document:
        """List the keys that have stored state, with their slots and owners."""
        kind = self.admin.declaration(component).kind
        start = prefix if after is None else _decode_cursor(after, bytes) + b"\0"
        if kind.startswith("daemon"):
            places = (str(slot).encode() for slot in self.admin.table.claims.get(component, ()))
            keys = sorted(place for place in places if place >= start)
        else:
            keys = await self._reader.keys(component, start, limit + 1)
        keys = [key for key in keys if key.startswith(prefix)]
        return {
            "keys": [self._describe(address_of(self.admin, component, key)) for key in keys[:limit]],
            "next": _encode_cursor(keys[limit - 1]) if len(keys) > limit else None,
        }

    def _describe(self, address: Address) -> Document:
        claim = self.admin.table.claim(address.component, address.slot)
        key = address.slot.encode() if isinstance(address.slot, str) else address.key
        return {
            "component": address.component,
            **key_fields(key),
            "slot": address.slot,
            "owner": claim and claim.worker,
        }

    async def head(self, address: Address) -> Head:
        """Return the head of a key."""
        try:
            return decode_head((await self._reader.load(address))[1])
        except msgspec.DecodeError as error:
            raise Unsupported(f"cannot read the stored state: {error}; upgrade Quorate, or restore a backup") from None

    async def state(self, address: Address) -> Document:
        """Return the value of a key, and the names of its maps."""
        head = await self.head(address)
        maps, start = [], b""
        for _ in range(LISTED_MAPS_MAX):
            entries = await self._reader.scan(address, "item", start, b"\xff", 1)
            if not entries:
                break
            quoted = entries[0].name.partition(b"/")[0]
            maps.append(unquote(quoted.decode()))
            start = prefix_end(quoted + b"/")
        return self._describe(address) | {
            "has_value": bool(head.value),
            "value": self._show(head.value[0], is_built_in_record(head.value[0])) if head.value else None,
            "schema": head.schema if head.value else None,
            "maps": maps,
        }

    async def items(self, address: Address, map: str, prefix: str, after: str | None, limit: int) -> Document:
        """List the items of a map."""
        folder = _folder(await self.head(address), map)
        start = folder + (prefix if after is None else _decode_cursor(after, str) + "\0").encode()
        entries = await self._reader.scan(address, "item", start, prefix_end(folder + prefix.encode()), limit + 1)
        items = {
            entry.name[len(folder) :].decode(): self._show(entry.value or b"", map in _BUILT_IN_MAPS)
            for entry in entries[:limit]
        }
        return {"items": items, "next": _encode_cursor(list(items)[-1]) if len(entries) > limit else None}

    async def find(self, address: Address, map: str | None, item: str | None) -> Stored:
        """Return the value of a key or an item, or without an ``item`` the first one of the map."""
        head = await self.head(address)
        if map is None:
            value = bytes(head.value[0]) if head.value else None
            return Stored(value, "key" if head == EMPTY else "value" if value is None else None)
        folder = _folder(head, map)
        name = folder + (item or "").encode()
        first = await self._reader.scan(address, "item", folder, prefix_end(folder), 1)
        entries = first if item is None else await self._reader.scan(address, "item", name, name + b"\0", 1)
        if entries:
            return Stored(entries[0].value, None)
        return Stored(None, "item" if first else "key" if head == EMPTY else "map")

    # ``scope`` is one key, the name of a component, or None for the whole app.

    async def reminders(self, scope: Address | str | None, after: str | None, limit: int) -> Document:
        """List reminders."""
        rows, cursor = await self._page(["reminder"], scope, after, limit)
        reminders = [
            self._describe(self._address(row)) | {"name": row.name.decode(), "due": timestamp(row.due or 0.0)}
            for row in rows
        ]
        return {"reminders": reminders, "next": cursor}

    async def messages(self, scope: Address | str | None, after: str | None, limit: int) -> Document:
        """List the messages that were set aside, and then the pending ones."""
        rows, cursor = await self._page(MESSAGE_KINDS, scope, after, limit)
        flags = await asyncio.gather(*map(self._is_overtaken, rows))
        messages = [self._describe_message(row) | {"overtaken": flag} for row, flag in zip(rows, flags, strict=True)]
        return {"messages": messages, "next": cursor}

    def _describe_message(self, row: Row) -> Document:
        message = _message(row)
        return self._describe(self._address(row)) | {
            "id": message.id,
            "state": "set aside" if row.kind == "failed" else "waiting",
            "to": {"component": message.component, **key_fields(message.place.encode() or message.key)},
            "method": message.method,
            "arguments": self._show(message.arguments, True),  # messages between runs contain encoded values
            "sent_at": timestamp(message.sent_at),
            "failures": message.failures,
            "error": message.error or None,
        }

    async def _is_overtaken(self, row: Row) -> bool:
        """Return whether a retry of a message that was set aside would come after a later one of its pair."""
        if row.kind != "failed":
            return False
        message, pair = _message(row), row.name[:PAIR_BYTES]
        sender = self._address(row)
        if message.holds_pair:
            return message.is_overtaken
        if message.is_overtaken or await self._reader.scan(sender, "message", pair, prefix_end(pair), 1):
            return True
        if message.component not in self.admin.table.declarations:
            return False
        receiver = address_of(self.admin, message.component, message.place.encode() or message.key)
        receipts = await self._reader.scan(receiver, "received", pair, pair + b"\0", 1)
        if not receipts:
            return False
        last = msgspec.msgpack.decode(receipts[0].value or b"", type=Receipt).sequence
        if last <= sequence_of(row.name):
            return False
        # Sequence numbers count the messages to all receivers. Only the last one is known to belong to this pair.
        name = b"%b%016x" % (pair, last)
        return not await self._reader.scan(sender, "failed", name, name + b"\0", 1) or await self._has_gap(row, last)

    async def _has_gap(self, row: Row, last: int) -> bool:
        """Return whether any message between two that were set aside may have been delivered."""
        count = last - sequence_of(row.name) + 1
        end = b"%b%016x" % (row.name[:PAIR_BYTES], last + 1)
        limit = min(count, MESSAGES_PER_PAGE)
        return len(await self._reader.scan(self._address(row), "failed", row.name, end, limit)) < count

    async def overtaken(self, scope: Address | str | None, id: str) -> list[Document]:
        """Return the messages that :meth:`settle` would retry although later ones have overtaken them."""
        messages = []
        async for rows in self._select(["failed"], scope, id):
            flags = await asyncio.gather(*map(self._is_overtaken, rows))
            messages += [self._describe_message(row) for row in itertools.compress(rows, flags)]
        return messages

    async def settle(
        self, scope: Address | str | None, id: str, action: Literal["retry", "drop"], *, waiting: bool = False
    ) -> int:
        """Retry or drop a message, and return the number of messages.

        The id "all" selects the messages that were set aside, and with ``waiting`` the pending ones too.
        """
        count = 0
        async for rows in self._select(["failed"] if id == "all" and not waiting else MESSAGE_KINDS, scope, id):
            if (id, action) == ("all", "drop"):  # a worker would refuse to drop the messages of a limit
                declared = self.admin.table.declarations
                rows = [row for row in rows if not limit_of_message(row.component, _message(row).component, declared)]
            flags = await asyncio.gather(*map(self._is_overtaken, rows)) if action == "retry" else []
            overtaken = {row.name for row in itertools.compress(rows, flags)}
            for (sender, _), pair in itertools.groupby(rows, lambda row: (self._address(row), row.name[:PAIR_BYTES])):
                first, *more = (row.name for row in pair)
                late = tuple(overtaken.intersection([first, *more]))
                count += await self.admin.change(Settle(sender, first, action, tuple(more), late))
        if not count and id != "all":
            raise Rejected(f"there is no message {id!r}: it may have been delivered; see `quorate app messages`")
        return count

    async def has_waiting(self, scope: Address | str | None) -> bool:
        """Return whether any message is pending."""
        return bool((await self._page(["message"], scope, None, 1))[0])

    async def _select(self, kinds: Sequence[Listed], scope: Address | str | None, id: str) -> AsyncIterator[list[Row]]:
        """Yield pages of the messages with this id, or of all messages for the id "all"."""
        cursor = None
        while True:
            rows, cursor = await self._page(kinds, scope, cursor, MESSAGES_PER_PAGE)
            selected = [row for row in rows if id in ("all", _message(row).id)]
            if selected:
                yield selected
            if cursor is None or (selected and id != "all"):
                return

    def _address(self, row: Row) -> Address:
        if not self.admin.declaration(row.component).kind.startswith("daemon"):
            return address_of(self.admin, row.component, row.key)
        # The daemons of a component share their untimed entries. Always choosing the same one serializes changes.
        first = min(map(str, self.admin.table.claims.get(row.component, ())), default="")
        return Address(row.component, first if row.slot is None else str(row.slot), b"")

    async def _page(
        self, kinds: Sequence[Listed], scope: Address | str | None, after: str | None, limit: int
    ) -> tuple[list[Row], str | None]:
        address = scope if isinstance(scope, Address) else None
        components = sorted(self.admin.table.declarations)
        if scope is not None:
            components = [scope if isinstance(scope, str) else scope.component]
            self.admin.declaration(components[0])
        last = None if after is None else _decode_cursor(after, Row)
        position = ("", "") if last is None else (last.kind, last.component)
        rows: list[Row] = []
        for kind in sorted(kinds, reverse=True):  # a message that is being set aside is read twice, and never missed
            part: list[Row] = []
            for component in components:
                if (kind, component) >= position and len(part) <= limit:
                    start = last if (kind, component) == position else None
                    part += await self._reader.entries(component, kind, address, start, limit + 1 - len(part))
            names = {row.name for row in part}
            rows = part + [row for row in rows if row.name not in names]
        cursor = _encode_cursor(msgspec.structs.replace(rows[limit - 1], value=None)) if len(rows) > limit else None
        return rows[:limit], cursor


def _folder(head: Head, map: str) -> bytes:
    return f"{quote(map, safe='')}/{head.generation(map)}/".encode()


def _message(row: Row) -> StoredMessage:
    return msgspec.msgpack.decode(row.value or b"", type=StoredMessage)


def _encode_cursor(position: object) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(position)).decode().rstrip("=")


def _decode_cursor[T](cursor: str, type: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(base64.urlsafe_b64decode(cursor.strip() + "=="), type=type)
    except ValueError, msgspec.DecodeError:
        raise InvalidArgument(f"invalid cursor {cursor!r}: pass the one that the previous page ends with") from None
