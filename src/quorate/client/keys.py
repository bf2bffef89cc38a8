"""Checks keys, values and names of callers, and adds the namespace, before anything is sent."""

from __future__ import annotations

from typing import TypeAlias

from quorate.client._keys import bytes_of, fence_of, key_of, name_of, ttl_ms_of, value_of
from quorate.errors import InvalidArgument
from quorate.limits import KEY_BYTES_MAX

__all__ = ["Fence", "Key", "Value", "fence_of", "key_of", "name_of", "prefix_end", "range_of", "ttl_ms_of", "value_of"]

Key: TypeAlias = "str | bytes"
Value: TypeAlias = "bytes | bytearray | memoryview"
Fence: TypeAlias = "tuple[str | bytes, int]"
"""(name of a lock, token): the write happens only while that token holds the lock."""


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
        whole = namespace + bytes_of(prefix, "prefix")
        first, last = whole, prefix_end(whole)
    else:
        first = namespace + bytes_of(start, "key")
        last = namespace + bytes_of(end, "key") if end else prefix_end(namespace)
    if max(len(first), len(last)) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"invalid range: start and end may have at most {KEY_BYTES_MAX} bytes including the namespace"
        )
    return first, last
