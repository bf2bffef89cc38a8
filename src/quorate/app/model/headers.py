"""Headers: short texts that travel with calls, nested calls and messages."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Final

from quorate.errors import InvalidArgument, LimitExceeded

__all__ = ["current_headers", "headers"]

HEADERS_MAX: Final = 64
HEADER_BYTES_MAX: Final = 8192
"""The size of all names and values together."""

current_headers: Final[ContextVar[dict[str, str] | None]] = ContextVar("quorate.app headers", default=None)


@contextlib.contextmanager
def headers(**values: str) -> Iterator[Mapping[str, str]]:
    """Add headers to the calls and messages of a block, and yield all headers that are in effect.

    >>> with headers(request_id="r1"), headers(user="anna") as current:
    ...     dict(current)
    {'request_id': 'r1', 'user': 'anna'}

    Raises InvalidArgument if a value is not text, and LimitExceeded beyond 64 headers or 8,192 bytes.
    """
    merged = {**(current_headers.get() or {}), **values}
    size = sum(_size(name, value) for name, value in merged.items())
    is_too_large = size > HEADER_BYTES_MAX or len(merged) > HEADERS_MAX
    if values and is_too_large:  # reading never fails, although a trace may have added to full headers
        raise LimitExceeded(
            f"the headers are too large ({len(merged)} with {size} bytes): at most {HEADERS_MAX} with "
            f"{HEADER_BYTES_MAX} bytes fit; pass large values as arguments"
        )
    token = current_headers.set(merged)
    try:
        yield MappingProxyType(merged)
    finally:
        current_headers.reset(token)


def _size(name: str, value: str) -> int:
    try:
        return len((name + value).encode())
    except (TypeError, UnicodeError):
        raise InvalidArgument(f"invalid header {name!r}: expected text that UTF-8 can encode, not {value!r}") from None
