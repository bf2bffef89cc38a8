"""Enables the release of receipts in an app that has had older workers, and removes the receipts that they left.

Such a receipt names no sender, so its receiver cannot check the sender's outbox. This module reads some receipts first
and all outboxes afterward: if no outbox has a message of a pair, that pair was finished when its receipt was read. The
owner of the receiver then deletes the receipt unless it has changed. If the pair still has messages, its receipt gets
the sender's name and is released later.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.readers import Reader, open_reader, open_rows
from quorate.app.admin.requests import Release
from quorate.app.admin.state import MESSAGE_KINDS, MESSAGES_PER_PAGE, address_of
from quorate.app.core.records.messages import PAIR_BYTES, Receipt
from quorate.app.placement.formats import FormatGuard
from quorate.app.state.scan import PacedScan
from quorate.app.state.store import Address, BulkStore, Row
from quorate.app.stores.binding import StoreRecord

__all__ = ["Released", "release_receipts"]

RECEIPTS_MAX: Final = 100_000
"""How many receipts share one scan of the outboxes."""
REQUEST_RECEIPTS: Final = 100
REQUESTS_MAX: Final = 16


class Released(NamedTuple):
    """How many older receipts were ``released``, and how many were ``kept``. ``untouched`` names a skipped store."""

    released: int
    kept: int
    untouched: str | None = None


async def release_receipts(admin: Admin, url: str) -> Released:
    """Let the workers release receipts from now on. Raises Unsupported while an older worker runs."""
    await admin.check_may_write()
    record = await StoreRecord.read(admin.client)
    record.check_finished(admin.name)
    guard = FormatGuard(admin.name, admin.client, admin.watcher)
    if record.is_custom:
        await guard.release_receipts()
        return Released(0, 0, record.shown)
    released = total = 0
    async with open_rows(admin, record, url) as store, open_reader(admin, url) as reader:
        await guard.release_receipts()
        async for receipts in _unnamed_receipts(store):
            total += len(receipts)
            released += await _release(admin, receipts, await _senders(admin, reader, {row.name for row in receipts}))
    return Released(released, total - released)


async def _unnamed_receipts(store: BulkStore) -> AsyncIterator[list[Row]]:
    receipts: list[Row] = []
    async for rows in store.dump():
        stored = (row for row in rows if row.kind == "received")
        receipts += [row for row in stored if msgspec.msgpack.decode(row.value or b"", type=Receipt).sender is None]
        if len(receipts) >= RECEIPTS_MAX:
            yield receipts
            receipts = []
    if receipts:
        yield receipts


async def _senders(admin: Admin, reader: Reader, pairs: set[bytes]) -> dict[bytes, Address]:
    """Return the sender of each pair that has a pending message, or one that was set aside."""
    senders = {}
    for component in list(admin.table.declarations):
        for kind in reversed(MESSAGE_KINDS):  # a message that is being set aside is read twice, and never missed
            async for rows in PacedScan(functools.partial(reader.entries, component, kind, None), MESSAGES_PER_PAGE):
                for row in rows:
                    if row.name[:PAIR_BYTES] in pairs and (address := _address(admin, row)) is not None:
                        senders[row.name[:PAIR_BYTES]] = address
    return senders


def _address(admin: Admin, row: Row) -> Address | None:
    """Return the key of a row, or None if daemons share the row, so that it has no single owner."""
    declaration = admin.table.declarations.get(row.component)
    if declaration is None:
        return None
    if declaration.kind.startswith("daemon"):
        return None if row.slot is None else Address(row.component, str(row.slot), b"")
    return address_of(admin, row.component, row.key)


async def _release(admin: Admin, receipts: Sequence[Row], senders: dict[bytes, Address]) -> int:
    by_receiver: dict[Address, list[tuple[bytes, bytes, Address | None]]] = {}
    for row in receipts:
        if (address := _address(admin, row)) is not None and admin.table.candidates(row.component):
            by_receiver.setdefault(address, []).append((row.name, row.value or b"", senders.get(row.name)))
    requests = [
        Release(address, tuple(of_key[start : start + REQUEST_RECEIPTS]))
        for address, of_key in by_receiver.items()
        for start in range(0, len(of_key), REQUEST_RECEIPTS)
    ]
    count = 0
    for start in range(0, len(requests), REQUESTS_MAX):
        count += sum(await asyncio.gather(*map(admin.change, requests[start : start + REQUESTS_MAX])))
    return count
