"""The keys of a cache in the store, and their values. `cache_lease.py` and `invalidations.py` read and write them.

An invalidation overwrites one of 16 *slots*, so what invalidations leave behind is bounded. It names the revision that
it overwrites. A process that knows another revision of that slot has missed one, as it may on a service whose watches
report only the latest state, and drops all its values.

    i/SLOT        u8 1, u8 flags, 16 bytes writer, u64 overwritten revision; u16 length and bytes for each key
    m/WRITER/N    a member's confirmation: u64 revision for each slot; it belongs to the session of the member's lease
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

__all__ = [
    "MEMBERS",
    "SLOTS",
    "SLOT_NAMES",
    "Invalidation",
    "confirmed_revisions",
    "encode_confirmation",
    "in_rows",
]

SLOTS: Final = b"i/"
MEMBERS: Final = b"m/"
SLOT_NAMES: Final = tuple(b"%s%x" % (SLOTS, slot) for slot in range(16))
ROW_BYTES: Final = 16_384
"""How many bytes of keys one invalidation names at most."""

_FORMAT: Final = 1
_IS_AWAITED: Final = 1
_IS_CLEAR: Final = 2
_HEAD: Final = struct.Struct("<BB16sQ")
_LENGTH: Final = struct.Struct("<H")
_CONFIRMATION: Final = struct.Struct(f"<{len(SLOT_NAMES)}Q")


@dataclass(slots=True)
class Invalidation:
    """The value of a slot. ``keys`` is None for all keys. ``is_awaited``: its writer waits for confirmations.

    >>> Invalidation.decode(Invalidation(b"w" * 16, 7, [b"a", b""], True).encode())
    Invalidation(writer=b'wwwwwwwwwwwwwwww', previous=7, keys=[b'a', b''], is_awaited=True)
    """

    writer: bytes
    previous: int
    keys: list[bytes] | None
    is_awaited: bool

    def encode(self) -> bytes:
        """Return the value."""
        flags = _IS_AWAITED * self.is_awaited | _IS_CLEAR * (self.keys is None)
        head = _HEAD.pack(_FORMAT, flags, self.writer, self.previous)
        return b"".join([head, *(_LENGTH.pack(len(key)) + key for key in self.keys or ())])

    @classmethod
    def decode(cls, value: bytes) -> Invalidation:
        """Decode a value. One that this version does not understand invalidates all keys."""
        keys, offset = [], _HEAD.size
        try:
            version, flags, writer, previous = _HEAD.unpack_from(value)
            while offset < len(value):
                (length,) = _LENGTH.unpack_from(value, offset)
                offset += _LENGTH.size + length
                keys.append(value[offset - length : offset])
        except struct.error:
            return cls(b"", 0, None, True)
        if version != _FORMAT or offset != len(value):
            return cls(b"", 0, None, True)
        return cls(writer, previous, None if flags & _IS_CLEAR else keys, bool(flags & _IS_AWAITED))


def in_rows(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Split keys into those of single invalidations."""
    row: list[bytes] = []
    size = 0
    for key in keys:
        if size + _LENGTH.size + len(key) > ROW_BYTES:
            yield row
            row, size = [], 0
        row.append(key)
        size += _LENGTH.size + len(key)
    if row:
        yield row


def encode_confirmation(revisions: list[int]) -> bytes:
    """Return the value of a member that has applied these revisions of the slots."""
    return _CONFIRMATION.pack(*revisions)


def confirmed_revisions(value: bytes) -> tuple[int, ...]:
    """Return the revisions of a member's value. Another value confirms nothing."""
    return _CONFIRMATION.unpack(value) if len(value) == _CONFIRMATION.size else (0,) * len(SLOT_NAMES)
