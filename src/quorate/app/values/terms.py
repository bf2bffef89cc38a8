"""Encodes *terms*, the results of index functions, as bytes that sort as the values do in Python. No I/O.

An encoded term has one *part* for each scalar, and ends with ``END``. A part is one byte for the scalar's family of
types (see ``FAMILIES``), followed by an encoding that is never a prefix of another. Stored rows depend on these
encodings, so they must never change. ``core/state/indexes.pxi`` encodes text and floats, and joins the parts.
"""

from __future__ import annotations

import enum
import math
import re
import struct
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, TypeAlias
from uuid import UUID

from quorate.app.core._core import encode_float_part, encode_text_part

__all__ = ["END", "FAMILIES", "Scalar", "Term", "encode_part", "parse_part", "split_parts"]

Scalar: TypeAlias = str | bytes | bool | int | float | Decimal | UUID | enum.Enum | date | datetime | time
Term: TypeAlias = Scalar | tuple[Scalar, ...] | None

END: Final = b"."
"""Ends an encoded term.

This byte is lower than the first byte of any part, so ``("a",)`` sorts before ``("a", 1)``.
"""

FAMILIES: Final = {
    b"b": "bytes",
    b"d": "a date",
    b"m": "a datetime",
    b"n": "a number",
    b"s": "text",
    b"t": "a time",
    b"u": "a UUID",
}
"""The first byte of an encoded part, and the family of types that it stands for.

Python can order two values if and only if they belong to the same family.
"""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_SIGN_BIAS: Final = 1 << 63
"""Added to a signed integer, so that its unsigned bytes sort in numeric order."""
_EXACT_MAX: Final = 1 << 53
"""Every integer up to this magnitude is exact as a float."""
_INVERTED_BYTES: Final = bytes(range(255, -1, -1))
"""A table for ``bytes.translate`` that flips every bit, which reverses the sort order."""
_PART: Final = re.compile(rb"[bs].*?\0\x01|n.{8}(?:=|[<>].{8}.*?[.\xd1])|[dmt].{8}|u.{16}", re.DOTALL)
_pack_family_and_integer: Final = struct.Struct(">cQ").pack


def encode_part(value: Any) -> bytes:
    """Return the bytes of a scalar. Raises ValueError."""
    encode = _ENCODERS.get(type(value))
    if encode is not None:
        return encode(value)
    if isinstance(value, enum.Enum):
        return encode_part(value.value)
    for cls, encode in _ENCODERS.items():
        if isinstance(value, cls):
            return encode(value)
    raise ValueError(
        f"a value of type {type(value).__name__} cannot be ordered: expected str, bytes, a number, UUID, an enum, a "
        "date or an aware time"
    )


def split_parts(data: bytes) -> list[bytes]:
    """Return the encoded parts at the start of ``data``. The first byte of each part is its family.

    >>> [part[:1] for part in split_parts(encode_part("anna") + encode_part(2) + b".")]
    [b's', b'n']
    """
    parts, start = [], 0
    while match := _PART.match(data, start):
        parts.append(match[0])
        start = match.end()
    return parts


def parse_part(text: str, family: bytes) -> bytes:
    """Parse text that an operator typed as a scalar of ``family`` (see ``FAMILIES``), and encode it.

    Raises ValueError.
    """
    try:
        return encode_part(_PARSERS[family](text))
    except ValueError, ArithmeticError:
        raise ValueError(f"the index has {FAMILIES[family]} there{_EXAMPLES.get(family, '')}") from None


def _encode_bytes(value: bytes) -> bytes:
    return b"b%b\0\1" % value.replace(b"\0", b"\0\xff")


def _encode_int(value: int) -> bytes:
    return encode_float_part(float(value)) if abs(value) <= _EXACT_MAX else _encode_decimal(Decimal(value))


def _encode_decimal(value: Decimal) -> bytes:
    """Encode a number as its nearest float. If it is below or above that, append ``<`` or ``>`` and its digits."""
    nearest = math.nan if value.is_nan() else float(value)
    if value.is_nan() or value == (nearest_as_decimal := Decimal.from_float(nearest)):
        return encode_float_part(nearest)
    digits = "".join(map(str, value.as_tuple().digits)).rstrip("0")
    magnitude = b"%b%b." % ((_SIGN_BIAS + value.adjusted()).to_bytes(8, "big"), digits.encode())
    side = b"<" if value < nearest_as_decimal else b">"  # replaces the "=" of an exact number
    return encode_float_part(nearest)[:-1] + side + (magnitude.translate(_INVERTED_BYTES) if value < 0 else magnitude)


def _encode_datetime(value: datetime) -> bytes:
    try:
        return _pack_family_and_integer(b"m", _SIGN_BIAS + (value - _EPOCH) // _MICROSECOND)
    except TypeError:
        raise ValueError(f"the time {value} has no time zone: use an aware one, such as q.now()") from None


def _encode_time(value: time) -> bytes:
    if value.utcoffset() is None:
        raise ValueError(f"the time {value} has no time zone: use an aware one")
    return b"t" + _encode_datetime(datetime.combine(_EPOCH, value))[1:]


def _parse_number(text: str) -> Decimal | bool:
    return text.lower() == "true" if text.lower() in ("true", "false") else Decimal(text)


_ENCODERS: Final[dict[type, Callable[[Any], bytes]]] = {
    str: encode_text_part,
    bytes: _encode_bytes,
    bool: _encode_int,
    int: _encode_int,
    float: encode_float_part,
    Decimal: _encode_decimal,
    UUID: lambda value: b"u%b" % value.bytes,
    datetime: _encode_datetime,  # before date, which is its base class
    date: lambda value: _pack_family_and_integer(b"d", value.toordinal()),
    time: _encode_time,
}
_EXAMPLES: Final = {
    b"d": ": write it as 2026-03-01",
    b"m": ": write it with a time zone, as 2026-03-01T00:00:00Z",
    b"t": ": write it with a time zone, as 12:00:00Z",
}
_PARSERS: Final[dict[bytes, Callable[[str], Any]]] = {
    b"b": lambda text: text.encode(errors="surrogateescape"),
    b"d": date.fromisoformat,
    b"m": lambda text: datetime.fromisoformat(text.replace("Z", "+00:00")),
    b"n": _parse_number,
    b"s": str,
    b"t": lambda text: time.fromisoformat(text.replace("Z", "+00:00")),
    b"u": UUID,
}
