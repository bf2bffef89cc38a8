"""The stored form of the messages that components send. Pure.

A message is an entry of its sender. Its name is the id of the pair of sender and receiver, and then a sequence number
in 16 hexadecimal digits, so the messages of a pair are sorted in the order in which they were sent.
"""

from __future__ import annotations

import functools
from typing import Final

import msgspec

from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.rows import Address
from quorate.app.core.records.slots import Slot, place_of

__all__ = ["PAIR_BYTES", "Receipt", "StoredMessage", "pair_name"]

PAIR_BYTES: Final = 32

_encode: Final = msgspec.msgpack.Encoder().encode


class StoredMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A call that waits in an outbox. ``place`` names a daemon; the slot of any other receiver follows from its key."""

    id: str
    component: str
    key: bytes
    place: str
    method: str
    arguments: bytes
    sent_at: float
    headers: dict[str, str] | None = None
    failures: int = 0
    error: str = ""
    is_overtaken: bool = False
    """Whether an operator has retried it although later messages had been handled."""
    signature: bytes = b""
    """The method's signature in the version that sent the message. Another version may deliver it."""
    holds_pair: bool = False
    """Whether it is set aside under its own number, and the later messages of its pair wait for it."""

    def encode(self) -> bytes:
        """Return the stored form. The last three fields are left out if they are not set."""
        is_extended = self.is_overtaken or self.signature or self.holds_pair
        return _encode(self if is_extended else msgspec.structs.astuple(self)[:-3])


class Receipt(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The last message of a pair that its receiver has handled, or has skipped because the sender set it aside."""

    sequence: int
    is_skipped: bool = False
    epoch: int = 0
    suspect: int = 0
    """The note of a trial: the epoch in which the next message has started, and its number if it runs alone."""
    sender: tuple[str, Slot, bytes] | None = None
    """The address of the outbox, once a sweep is due that releases this receipt; see ``receipts.py``."""

    def encode(self) -> bytes:
        """Return the stored form, without the last fields if they are not set."""
        return _encode(self if self.sender else msgspec.structs.astuple(self)[: 4 if self.epoch else 2])


@functools.lru_cache(maxsize=1024)
def pair_name(sender: Address, component: str, key: bytes, place: str, series: int) -> bytes:
    """Return the id of a pair. It does not depend on the number of slots.

    A key that has forgotten its sequence number begins another ``series``, so its earlier receipts do not apply.
    """
    parts = (sender.component, sender.key, place_of(sender.slot), component, key, place)
    return (fingerprint(*parts, series) if series else fingerprint(*parts)).encode()
