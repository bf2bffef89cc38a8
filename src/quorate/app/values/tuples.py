"""Reads a stored ``NamedTuple`` whose class has lost its last fields. msgspec does that only for other records."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec

from quorate.app.values.annotations import class_of, fields_of, is_record, members, parts
from quorate.app.values.fidelity import item_kinds

__all__ = ["ignoring_removed_fields", "without_removed_fields"]

_ARRAYS: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_MAP_HEADERS: Final = dict.fromkeys(range(0x80, 0x90), 1) | {0xDE: 3, 0xDF: 5}
"""The first byte of a MessagePack map, and the length of its header."""

_encode: Final = msgspec.msgpack.encode
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def ignoring_removed_fields(decode: Callable[[Any], Any], annotation: Any) -> Callable[[Any], Any]:
    """Return a function that decodes like ``decode``, but drops the items for which a ``NamedTuple`` has no fields."""
    if not any(_is_named_tuple(kind) for kinds, _ in parts(annotation) for kind in kinds):
        return decode

    def decode_shortened(data: Any) -> Any:
        try:
            return decode(data)
        except msgspec.ValidationError:
            with contextlib.suppress(msgspec.DecodeError):  # the first error says more
                return decode(without_removed_fields(data, annotation))
            raise

    return decode_shortened


def without_removed_fields(data: bytes | msgspec.Raw, annotation: Any) -> bytes:
    """Drop the items for which a ``NamedTuple`` has no fields. Raises DecodeError."""
    return _shorten(bytes(data), members(annotation))


def _is_named_tuple(kind: Any) -> bool:
    return is_record(class_of(kind)) and issubclass(class_of(kind), tuple)


def _shorten(data: bytes, kinds: list[Any]) -> bytes:
    """Work on the bytes, because a dict whose keys are records cannot be decoded without its type."""
    header = _MAP_HEADERS.get(data[0])
    if not kinds or (header is None and data[0] not in _ARRAYS):
        return data
    fields: dict[bytes, list[Any]] = {}
    for kind in kinds:
        for field in fields_of(kind):
            inner = members(field.annotation)
            if getattr(kind, "__pydantic_root_model__", False):
                return _shorten(data, inner)
            fields.setdefault(_encode(field.key), []).extend(inner)
    if header is None:
        lengths = [len(fields_of(kind)) for kind in kinds if _is_named_tuple(kind)]
        items = enumerate(map(bytes, _split(data)[: max(lengths, default=None)]))
        return _encode(
            [msgspec.Raw(_shorten(item, fields.get(_encode(at)) or item_kinds(kinds, at))) for at, item in items]
        )
    count = int.from_bytes(data[1:header], "big") if header > 1 else data[0] & 0x0F
    flat = list(map(bytes, _split(b"\xdd" + (2 * count).to_bytes(4, "big") + data[header:])))  # a map as an array
    keys, values = item_kinds(kinds, 0), item_kinds(kinds, 1)
    pairs = zip(flat[::2], flat[1::2], strict=True)
    return data[:header] + b"".join(
        _shorten(key, keys) + _shorten(item, fields.get(key, values)) for key, item in pairs
    )
