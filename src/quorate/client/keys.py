"""Checks keys, values and names of callers, and adds the namespace, before anything is sent."""

from __future__ import annotations

from typing import Final, TypeAlias

from quorate.errors import InvalidArgument
from quorate.limits import KEY_BYTES_MAX, PERMIT_NAME_MAX, VALUE_BYTES_MAX

__all__ = ["Fence", "Key", "Value", "fence_of", "key_of", "name_of", "prefix_end", "range_of", "value_of"]

Key: TypeAlias = "str | bytes"
Value: TypeAlias = "bytes | bytearray | memoryview"
Fence: TypeAlias = "tuple[str | bytes, int]"
"""(name of a lock, token): the write happens only while that token holds the lock."""

_LAST_TOKEN: Final = (1 << 64) - 1


def _raw(key: Key, noun: str) -> bytes:
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        try:
            return key.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"invalid {noun} {key!r}: not valid UTF-8 ({error.reason})") from None
    raise InvalidArgument(f"invalid {noun}: expected str or bytes, not {type(key).__name__}")


def key_of(key: Key, prefix: bytes = b"") -> bytes:
    """Return the bytes of a key inside a namespace.

    >>> key_of("rate", b"app/")
    b'app/rate'
    """
    raw = key.encode() if type(key) is str and key.isascii() else _raw(key, "key")  # the usual case saves a call
    if not raw:
        raise InvalidArgument("invalid key: a key cannot be empty")
    if prefix:
        raw = prefix + raw
    if len(raw) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"key too long: {len(raw)} bytes including the namespace, at most {KEY_BYTES_MAX} are allowed"
        )
    return raw


def value_of(value: Value) -> bytes:
    """Return the bytes of a value. Raises InvalidArgument for text, whose encoding the reader could not know."""
    if not isinstance(value, bytes):
        if isinstance(value, str):
            raise InvalidArgument("invalid value: expected bytes, not str; encode the text first: value.encode()")
        try:
            value = bytes(memoryview(value))
        except TypeError:
            raise InvalidArgument(f"invalid value: expected bytes, not {type(value).__name__}") from None
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"value too long: {len(value)} bytes, at most {VALUE_BYTES_MAX} are allowed")
    return value


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix; empty if there is none.

    >>> prefix_end(b"app/"), prefix_end(b"a\\xff"), prefix_end(b"")
    (b'app0', b'b', b'')
    """
    body = prefix.rstrip(b"\xff")
    return body[:-1] + bytes([body[-1] + 1]) if body else b""


def range_of(start: Key, end: Key, prefix: Key | None, namespace: bytes) -> tuple[bytes, bytes]:
    """Return start and end inside the namespace, for a range that is given by start and end or by a prefix.

    >>> range_of("", "", None, b"app/"), range_of("", "", "x", b"")
    ((b'app/', b'app0'), (b'x', b'y'))
    """
    if prefix is not None:
        if start or end:
            raise InvalidArgument("invalid range: give either start and end, or prefix=, not both")
        whole = namespace + _raw(prefix, "prefix")
        first, last = whole, prefix_end(whole)
    else:
        first = namespace + _raw(start, "key")
        last = namespace + _raw(end, "key") if end else prefix_end(namespace)
    if max(len(first), len(last)) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"invalid range: start and end may have at most {KEY_BYTES_MAX} bytes including the namespace"
        )
    return first, last


def name_of(name: Key, prefix: bytes, of: str = "lock") -> bytes:
    """Return the bytes of the name of a lock, or of another recipe, inside a namespace."""
    raw = name.encode() if type(name) is str and name.isascii() else _raw(name, f"{of} name")
    if not raw or len(prefix) + len(raw) > PERMIT_NAME_MAX:
        raise InvalidArgument(
            f"invalid {of} name: {len(raw)} bytes, expected 1 to {PERMIT_NAME_MAX} including the namespace"
        )
    return prefix + raw


def fence_of(fence: Fence | None, prefix: bytes) -> tuple[bytes, int] | None:
    """Return (name of the lock inside the namespace, token)."""
    if fence is None:
        return None
    try:
        lock, token = fence
    except (TypeError, ValueError):
        raise InvalidArgument(f"invalid if_fence {fence!r}: expected (lock name, token)") from None
    name = name_of(lock, prefix)
    if isinstance(token, bool) or not isinstance(token, int) or not 0 < token <= _LAST_TOKEN:
        raise InvalidArgument(f"invalid token {token!r}: expected the positive integer that came with the lock")
    return name, token
