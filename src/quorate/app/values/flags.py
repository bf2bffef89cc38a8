"""Flags parts of MessagePack data, such as secrets, which can then be recognized without knowing any types.

MessagePack has several forms for most values, and msgspec always writes the shortest. To *flag* a value is to write it
in a longer form than it needs. That is still valid MessagePack, so every decoder, and every release of Quorate, reads a
flagged value like any other. The flags are:

* A secret string, bytes, array or map has a 32-bit length header. A secret integer is written as an int64.
* The map key of an excluded field has a 32-bit length header.
* A secret such as a float has no longer form, so its map key gets a 16-bit length header instead.
* A *note* says what ``notes.py`` has to restore. A noted string has the next longer header than it needs. A noted map
  key has an 8-bit length header, or, if it has a length header anyway, occurs twice in a row, with its value.

Flags are stored, so their meaning must never change.

>>> data = flag_secret(msgspec.msgpack.encode("swordfish"))
>>> msgspec.msgpack.decode(data), is_secret(data)
('swordfish', True)
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final, final

import msgspec

__all__ = [
    "build_array",
    "build_map",
    "copy_flags",
    "flag_excluded",
    "flag_name_of_secret",
    "flag_secret",
    "has_note",
    "is_array",
    "is_excluded",
    "is_map",
    "is_name_of_secret",
    "is_noted_text",
    "is_secret",
    "items_of",
    "may_have_flags",
    "name_of",
    "note_key",
    "note_text",
    "pairs_of",
]  # fmt: skip

_TEXT_8: Final = b"\xd9"
_TEXT_16: Final = b"\xda"
_TEXT_32: Final = b"\xdb"
_BYTES_32: Final = b"\xc6"
_ARRAY_32: Final = b"\xdd"
_MAP_32: Final = b"\xdf"
_INT_64: Final = b"\xd3"
_INTEGER_FIRST_BYTES: Final = frozenset([*range(0x80), *range(0xCC, 0xD4), *range(0xE0, 0x100)])
_HEADER_BY_FIRST_BYTE: Final = {
    **dict.fromkeys(range(0xA0, 0xC0), (_TEXT_32, 0)), 0xD9: (_TEXT_32, 1), 0xDA: (_TEXT_32, 2), 0xDB: (_TEXT_32, 4),
    0xC4: (_BYTES_32, 1), 0xC5: (_BYTES_32, 2), 0xC6: (_BYTES_32, 4),
    **dict.fromkeys(range(0x90, 0xA0), (_ARRAY_32, 0)), 0xDC: (_ARRAY_32, 2), 0xDD: (_ARRAY_32, 4),
    **dict.fromkeys(range(0x80, 0x90), (_MAP_32, 0)), 0xDE: (_MAP_32, 2), 0xDF: (_MAP_32, 4),
}  # fmt: skip
"""Maps the first byte of a string, bytes, array or map to a pair.

The pair has the byte for the same type with a 32-bit length, and the number of length bytes that follow the first byte.
"""
_SECRET: Final = re.compile(rb"[\xdb\xc6\xdd\xdf]\0\0|\xd3(?:[\0-\x7f]|\xff{4}[\x80-\xff])")
"""Matches the start of a value that is flagged as secret, that is, encoded in a longer form than it needs."""
_ANY_MARK: Final = re.compile(_SECRET.pattern + rb"|\xda\0")

_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


@final
class _RepeatedKey(bytes):
    """A key whose pair occurs twice in the encoded map."""

    __slots__ = ()


def _parse(data: bytes) -> tuple[bytes, int, bytes]:
    """Split an encoded value into (type byte, length, contents).

    The type byte is the one that MessagePack uses for that type with a 32-bit length: ``_TEXT_32`` for any string, for
    example. It is ``b""`` for a type without a length, such as a number.
    """
    type_byte, size = _HEADER_BY_FIRST_BYTE.get(data[0], (b"", 0))
    length = int.from_bytes(data[1 : 1 + size], "big") if size else data[0] & (0x1F if type_byte == _TEXT_32 else 0x0F)
    return type_byte, length, data[1 + size :]


def is_array(data: bytes) -> bool:
    """Return whether an encoded value is an array."""
    return 0x90 <= data[0] < 0xA0 or data[0] in b"\xdc\xdd"


def is_map(data: bytes) -> bool:
    """Return whether an encoded value is a map."""
    return 0x80 <= data[0] < 0x90 or data[0] in b"\xde\xdf"


def items_of(array: bytes) -> list[bytes]:
    """Return the encoded items of an array."""
    return list(map(bytes, _split_array(array)))


def pairs_of(data: bytes) -> list[tuple[bytes, bytes]]:
    """Return the encoded keys and values of a map. A repeated pair counts once, and :func:`build_map` repeats it."""
    _, count, contents = _parse(data)
    flat = items_of(_ARRAY_32 + (2 * count).to_bytes(4, "big") + contents)
    pairs = dict(zip(flat[::2], flat[1::2], strict=True))
    if len(pairs) == count:
        return list(pairs.items())
    counts = Counter(flat[::2])
    return [(_RepeatedKey(key) if counts[key] > 1 else key, item) for key, item in pairs.items()]


def name_of(key: bytes) -> str | None:
    """Return the text of a key, or None if it is of another type."""
    type_byte, _, contents = _parse(key)
    return contents.decode() if type_byte == _TEXT_32 else None


def build_array(items: Iterable[bytes]) -> bytes:
    """Return the MessagePack array of items that are already encoded."""
    return msgspec.msgpack.encode(list(map(msgspec.Raw, items)))


def build_map(pairs: list[tuple[bytes, bytes]]) -> bytes:
    """Return the MessagePack map of keys and values that are already encoded."""
    if any(type(key) is _RepeatedKey for key, _ in pairs):
        pairs = [pair for pair in pairs for _ in range(1 + (type(pair[0]) is _RepeatedKey))]
    count = len(pairs)
    if count < 16:
        header = bytes([0x80 | count])
    else:
        header = b"\xde" + count.to_bytes(2, "big") if count < 1 << 16 else _MAP_32 + count.to_bytes(4, "big")
    return header + b"".join(map(b"".join, pairs))


def may_have_flags(data: bytes) -> bool:
    """Return whether an encoded value may have a part that is flagged as secret or excluded. Only False is certain."""
    return _ANY_MARK.search(data) is not None


def flag_secret(data: bytes) -> bytes | None:
    """Re-encode a value in its longest MessagePack form, which flags it as secret.

    Returns None if the value has no form longer than its normal one, such as a float.
    """
    if data[0] in _INTEGER_FIRST_BYTES:
        number: int = msgspec.msgpack.decode(data)
        return _INT_64 + number.to_bytes(8, "big", signed=True) if -(1 << 31) <= number < 1 << 63 else None
    type_byte, length, contents = _parse(data)
    return type_byte + length.to_bytes(4, "big") + contents if type_byte and length < 1 << 16 else None


def is_secret(data: bytes) -> bool:
    """Return whether an encoded value is flagged as secret; see :func:`flag_secret`."""
    return _SECRET.match(data) is not None


def flag_excluded(name: bytes) -> bytes | None:
    """Re-encode the map key ``name`` so that it flags its field as excluded.

    Returns None if the key is not a string, or is too long to be flagged.
    """
    flagged = flag_secret(name) if _parse(name)[0] == _TEXT_32 else None
    return flagged and (note_key(flagged) if has_note(name) else flagged)


def is_excluded(name: bytes) -> bool:
    """Return whether the encoded map key ``name`` flags its field as excluded."""
    return name.startswith(_TEXT_32 + b"\0\0")


def flag_name_of_secret(name: bytes) -> bytes | None:
    """Re-encode the map key ``name`` so that it flags its value as secret.

    Returns None if the key is not a string, or is too long to be flagged.
    """
    type_byte, length, contents = _parse(name)
    if type_byte != _TEXT_32 or length >= 1 << 8:
        return None
    flagged = _TEXT_16 + length.to_bytes(2, "big") + contents
    return note_key(flagged) if has_note(name) else flagged


def is_name_of_secret(name: bytes) -> bool:
    """Return whether the encoded map key ``name`` flags its value as secret."""
    return name.startswith(_TEXT_16 + b"\0")


def note_text(data: bytes) -> bytes:
    """Add a note to an encoded string, unless it is a secret. Raises ValueError if it is too long for that."""
    _, length, contents = _parse(data)
    if length >= 1 << 8:
        raise ValueError(f"a value of {length} characters cannot keep its type without an annotation: annotate it")
    if is_secret(data):
        return data
    return _TEXT_8 + bytes([length]) + contents if length < 32 else _TEXT_16 + length.to_bytes(2, "big") + contents


def is_noted_text(data: bytes) -> bool:
    """Return whether an encoded value is a string with a note."""
    return (data[0] == _TEXT_8[0] and data[1] < 32) or data.startswith(_TEXT_16 + b"\0")


def note_key(key: bytes) -> bytes:
    """Add a note to an encoded map key, for :func:`build_map`."""
    if 0xA0 <= key[0] < 0xC0:
        return _TEXT_8 + bytes([key[0] & 0x1F]) + key[1:]
    return key if has_note(key) else _RepeatedKey(key)


def has_note(key: bytes) -> bool:
    """Return whether a key from :func:`pairs_of` has a note."""
    return (key[0] == _TEXT_8[0] and key[1] < 32) or type(key) is _RepeatedKey


def copy_flags(data: bytes, old_data: bytes) -> bytes:
    """Return ``data`` with the flags for secrets and excluded fields copied from the matching parts of ``old_data``.

    ``old_data`` is an earlier encoding of the same value.
    """
    if is_secret(data) or not may_have_flags(old_data):
        return data
    if is_secret(old_data):
        return flag_secret(data) or data
    if is_array(data) and is_array(old_data) and len(items := items_of(data)) == len(old_items := items_of(old_data)):
        return build_array(map(copy_flags, items, old_items, strict=False))
    if not (is_map(data) and is_map(old_data)):
        return data
    by_name, pairs = {name_of(key) or key: (key, item) for key, item in pairs_of(old_data)}, []
    for key, item in pairs_of(data):
        old_key, old_item = by_name.get(name_of(key) or key, (key, item))
        pairs.append((max(key, old_key, key=len), copy_flags(item, old_item)))
    return build_map(pairs)
