"""Converts the receipts that name no sender, which Quorate 0.2 wrote, and later releases until `release-receipts`.

Their receivers could never release them; see ``delivery/receipts.py``. The first step names the sender in each receipt
whose pair still has a message. The second deletes the receipts that remain without a name, because their pairs are
finished. Receipts stay as they are, which does no harm, if they belong to daemons or the store cannot list them.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Final, cast

import msgspec
from msgspec.structs import replace

from quorate.app.core.records.messages import PAIR_BYTES, Receipt, StoredMessage
from quorate.app.delivery.receipts import SWEEP_RECEIPT
from quorate.app.door.conversion import PAGE_KEYS, Conversion, Edit
from quorate.app.state.scan import PacedScan
from quorate.app.state.store import Address, BulkStore, Entry, Row
from quorate.app.stores.cluster import ClusterRows, ClusterStore
from quorate.app.transport.waiting import gather_all

__all__ = ["RECEIPTS", "delete_finished_receipts", "name_senders"]

RECEIPTS: Final = "live/receipts"
"""An old app has this row if its receipts have named their senders from its start, or since a command."""

_decode_receipt: Final = msgspec.msgpack.Decoder(Receipt).decode
_decode_message: Final = msgspec.msgpack.Decoder(StoredMessage).decode


async def name_senders(conversion: Conversion) -> None:
    """Name the sender in each receipt whose pair has a message that waits or was set aside."""
    if not await _has_work(conversion):
        return
    for component in conversion.declarations:
        for kind in "message", "failed":
            async for rows in PacedScan(functools.partial(conversion.store.entries, component, kind, None), PAGE_KEYS):
                senders: dict[Address, dict[bytes, Address | None]] = {}
                for row in rows:
                    message = _decode_message(row.value or b"")
                    if conversion.has_keys(message.component):
                        receiver = conversion.address_of(message.component, message.key)
                        senders.setdefault(receiver, {})[row.name[:PAIR_BYTES]] = _sender_of(conversion, row)
                await _settle(conversion, senders)
                await conversion.advance(len(rows))


async def delete_finished_receipts(conversion: Conversion) -> None:
    """Delete the receipts that :func:`name_senders` has left without a name."""
    if not await _has_work(conversion):
        return
    is_cluster = isinstance(conversion.store, ClusterStore)
    store = ClusterRows(conversion.client, conversion.declarations) if is_cluster else cast(BulkStore, conversion.store)
    async for rows in store.dump():
        finished: dict[Address, dict[bytes, Address | None]] = {}
        for row in rows:
            if row.kind == "received" and conversion.has_keys(row.component) and _is_unnamed(row.value):
                finished.setdefault(conversion.address_of(row.component, row.key), {})[row.name] = None
        await _settle(conversion, finished)
        await conversion.advance(len(rows))


async def _has_work(conversion: Conversion) -> bool:
    return not conversion.binding.record.is_custom and await conversion.client.get(RECEIPTS) is None


def _is_unnamed(value: bytes | None) -> bool:
    return value is not None and _decode_receipt(value).sender is None


def _sender_of(conversion: Conversion, row: Row) -> Address:
    if conversion.has_keys(row.component):
        return conversion.address_of(row.component, row.key)
    return Address(row.component, "" if row.slot is None else str(row.slot), b"")  # a failed message has no place


async def _settle(conversion: Conversion, senders: Mapping[Address, Mapping[bytes, Address | None]]) -> None:
    """Give each unnamed receipt, by receiver and pair, its sender and its sweep. Delete it if the sender is None."""

    async def edit(receiver: Address, head: bytes) -> Edit:
        pairs = senders[receiver]
        stored = await gather_all(conversion.store.get(receiver, "received", pair) for pair in pairs)
        unnamed = [entry for entry in stored if entry is not None and _is_unnamed(entry.value)]
        return Edit(None, [change for entry in unnamed for change in _changes_of(entry, pairs[entry.name])])

    await conversion.rewrite(senders, edit)


def _changes_of(entry: Entry, sender: Address | None) -> Sequence[Entry]:
    if sender is None:
        return [Entry("received", entry.name, None)]
    receipt = replace(_decode_receipt(entry.value or b""), sender=(sender.component, sender.slot, sender.key))
    return [Entry("sweep", SWEEP_RECEIPT + entry.name, b"", 0.0), Entry("received", entry.name, receipt.encode())]
