"""Releases the receipts by which receivers recognize the duplicates of messages.

Two rules together keep each message from taking effect twice, even if any process is paused for any length of time:

1. A receiver deletes a receipt only after it has read in the store that the sender has no message of that pair.
2. A copy that finds no receipt runs only if the receiver then finds the same message in the sender's outbox.

A message leaves its outbox for good, so one that is still there has never had its receipt deleted. Time only decides
when the receiver checks. The sender takes no part, and may have been erased long ago.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.messages import Receipt, StoredMessage
from quorate.app.state.key import KeyState, Storage
from quorate.app.state.store import Address, Entry
from quorate.client.keys import prefix_end

__all__ = ["SWEEP_RECEIPT", "is_in_outbox", "release", "sweep_of"]

SWEEP_RECEIPT: Final = b"|"
"""The prefix of the name of a receipt's sweep. No map's sweep begins with it."""
RELEASE_SECONDS = 300.0
"""A receiver checks the outbox at a multiple of this time, and at least this long after the first message. Torture runs
shorten it."""
WAITING_SECONDS: Final = 6 * 3600.0
"""The pause between checks while the release depends on an operator."""


def sweep_of(state: KeyState, pair: bytes) -> Entry:
    """Return the entry that releases a receipt."""
    return Entry("sweep", SWEEP_RECEIPT + pair, b"", _next_look(state))


def _next_look(state: KeyState) -> float:
    """Return a time that many receipts share, because a slot is read again for each such time."""
    return (math.ceil(state.slot.storage.clock.now() / RELEASE_SECONDS) + 1) * RELEASE_SECONDS


async def is_in_outbox(storage: Storage, sender: Address, name: bytes, id: str) -> bool:
    """Return whether a message still waits. The receiver must have looked for its receipt before."""
    entry = await storage.read(storage.store.get(sender, "message", name))
    return entry is not None and msgspec.msgpack.decode(entry.value or b"", type=StoredMessage).id == id


async def release(state: KeyState, pair: bytes) -> float | None:
    """Delete a receipt and its sweep if its sender is done with the pair. Returns when to check again, if at all."""
    storage = state.slot.storage
    releasing = state.releasing = state.releasing or set()
    releasing.add(pair)
    try:
        entry = await state.get("received", pair)
        named = None if entry is None else msgspec.msgpack.decode(entry.value or b"", type=Receipt).sender
        due = None if named is None else await _look_at_sender(state, storage.locate(Address(*named)), pair)
        await state.load()
        if due is None and pair not in releasing:
            due = _next_look(state)
    finally:
        releasing.discard(pair)
    changes = Changes(Entry("sweep", SWEEP_RECEIPT + pair, None if due is None else b"", due))
    changes.may_use_reserve = True
    if due is None:
        changes.add(Entry("received", pair, None))
        state.releases += 1
    await state.submit(changes, merge=True).wait()
    return due


async def _look_at_sender(state: KeyState, sender: Address, pair: bytes) -> float | None:
    storage = state.slot.storage
    if await storage.read(storage.store.scan(sender, "message", pair, prefix_end(pair), 1)):
        return _next_look(state)
    # The receipt tells an operator whether later messages have overtaken one that was set aside.
    if await storage.read(storage.store.scan(sender, "failed", pair, prefix_end(pair), 1)):
        return storage.clock.now() + WAITING_SECONDS
    return None
