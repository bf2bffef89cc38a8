"""Stored values as JSON, and back without loss. Pure.

MessagePack has types that JSON lacks. Each becomes an object with one member whose name begins with a dollar sign:

>>> data = msgspec.msgpack.encode({"photo": b"\\xff", "votes": {7: math.inf}})
>>> to_json(data)
{'photo': {'$bytes': '/w=='}, 'votes': {'$map': [[7, {'$float': 'inf'}]]}}
>>> from_json(to_json(data)) == data
True
"""

from __future__ import annotations

import base64
import json
import math
import time
from collections.abc import Sequence
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Final, final

import msgspec

from quorate.errors import InvalidArgument

__all__ = ["Number", "from_json", "key_fields", "key_of", "parse_json", "timestamp", "to_json"]

_TAGS: Final = frozenset({"$bytes", "$time", "$float", "$map", "$msgpack"})
_SECONDS_MAX: Final = 253_402_300_799


@final
class Number(float):
    """A JSON number with a fraction or an exponent, which remembers its digits.

    >>> Number("0.1").is_exact, Number("0.10000000000000001").is_exact, Number("1234567890123456789.01").is_exact
    (True, True, False)
    """

    def __init__(self, text: str) -> None:
        self.text: Final = text

    @property
    def is_in_range(self) -> bool:
        """Whether the float is finite and has not underflowed to zero."""
        return math.isfinite(self) and (bool(self) or not self.text.lower().partition("e")[0].strip("-0."))

    @property
    def is_exact(self) -> bool:
        """Whether the float can be printed with the digits that were typed."""
        if not self.is_in_range or not self:
            return self.is_in_range
        typed = Decimal(self.text)
        return typed in (Decimal(repr(self)), Decimal(f"{self:.{len(typed.as_tuple().digits)}g}"))

    @property
    def loss(self) -> str:
        """The message for a number that is not exact."""
        return (
            f'the number {self.text} would become the float {self!r}; write "{self.text}" in double quotes for a '
            f'Decimal, or {{"$float": "{self.text}"}} to round it'
        )


def to_json(data: bytes | msgspec.Raw) -> Any:
    """Return a stored value in the types of JSON."""
    try:
        return _tagged(msgspec.msgpack.decode(data))
    except (msgspec.DecodeError, TypeError, RecursionError):  # such as a dict whose keys are structs
        return {"$msgpack": _base64(bytes(data))}


def _tagged(value: Any) -> Any:
    match value:
        case list() | tuple():
            return [_tagged(item) for item in value]
        case dict() if all(isinstance(key, str) and key not in _TAGS for key in value):
            return {key: _tagged(item) for key, item in value.items()}
        case dict():
            return {"$map": _tagged(list(value.items()))}
        case bytes():
            return {"$bytes": _base64(value)}
        case datetime():
            return {"$time": value.isoformat()}
        case float() if not math.isfinite(value):
            return {"$float": str(value)}
        case msgspec.msgpack.Ext():
            return {"$msgpack": _base64(msgspec.msgpack.encode(value))}
    return value


def from_json(value: Any) -> bytes:
    """Return the stored form of a value. Raises InvalidArgument."""
    try:
        return msgspec.msgpack.encode(_untagged(value))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidArgument(f"the value cannot be encoded: {error}") from None


def _untagged(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(_untagged, value))
    if isinstance(value, Number):
        if not value.is_exact:
            raise ValueError(value.loss)
        return float(value)
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        raise ValueError(f'the integer {value} needs more than 64 bits; write "{value}" in double quotes for a Decimal')
    if not isinstance(value, dict):
        return value
    match list(value.items()):
        case [("$bytes", text)]:
            return base64.b64decode(text, validate=True)
        case [("$time", text)]:
            return msgspec.convert(text, Annotated[datetime, msgspec.Meta(tz=True)])
        case [("$float", text)]:
            return float(text)
        case [("$map", pairs)]:
            return _unique(_untagged(pairs))
        case [("$msgpack", text)]:
            return msgspec.msgpack.decode(base64.b64decode(text, validate=True), type=msgspec.Raw)
    return {key: _untagged(item) for key, item in value.items()}


def _unique(pairs: Sequence[tuple[Any, Any]]) -> dict[Any, Any]:
    members = {}
    for key, item in pairs:
        if key in members:
            raise InvalidArgument(f"the key {key!r} occurs twice in one JSON object: remove one")
        members[key] = item
    return members


def parse_json(text: bytes) -> Any:
    """Parse JSON in any Unicode encoding, with or without a byte order mark. Raises InvalidArgument.

    A number that is not an integer becomes a :class:`Number`.
    """
    try:
        return json.loads(text, parse_float=Number, object_pairs_hook=_unique)
    except InvalidArgument:
        raise
    except (ValueError, RecursionError) as error:
        shown = text[:60].decode(errors="replace")
        raise InvalidArgument(f"invalid JSON {shown!r}: {error}; text needs double quotes, as in '\"anna\"'") from None


def key_fields(key: bytes, name: str = "key") -> dict[str, str]:
    """Return a key as a member of a JSON object.

    >>> key_fields(b"anna"), key_fields(b"\\xff")
    ({'key': 'anna'}, {'key_base64': '/w=='})
    """
    try:
        return {name: key.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": _base64(key)}


def key_of(document: dict[str, Any], name: str = "key") -> bytes:
    """Undo :func:`key_fields`."""
    return str(document[name]).encode() if name in document else base64.b64decode(document[f"{name}_base64"])


def timestamp(seconds: float) -> str:
    """Format a time.

    >>> timestamp(1.5)
    '1970-01-01T00:00:01Z'
    """
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(min(seconds, _SECONDS_MAX)))


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
