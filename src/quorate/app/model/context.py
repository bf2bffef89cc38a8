"""The context of running user code: its app, and what it shares with the calls that it makes, such as headers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final

from quorate.app.common.variables import current_headers
from quorate.app.core._core import Context, current
from quorate.app.model.clock import Clock
from quorate.app.model.extensions import Extensions
from quorate.app.model.outages import OutageDetector
from quorate.app.model.threads import ThreadPool
from quorate.errors import AccessDenied, InvalidArgument, LimitExceeded

__all__ = ["MAYBE_WAITING", "READ_ONLY", "Context", "Runtime", "current", "headers", "read_only_refusal"]

MAYBE_WAITING: Final = "?"
"""Prefix of a caller in a call chain. It made the call from a separate asyncio task, so it may not be waiting."""
READ_ONLY: Final = "quorate-read-only"
"""The header of a read or a stream that must not change anything. Nested calls inherit it, as they do all headers."""
HEADERS_MAX: Final = 64
HEADER_BYTES_MAX: Final = 8192
"""The maximum total size of all header names and values."""
TRACE_HEADERS: Final = ("traceparent", "tracestate", "baggage")
TRACE_BYTES_MAX: Final = 16384
"""Trace headers have a separate limit, because the W3C allows 8,192 bytes of baggage alone."""


@dataclass(slots=True)
class ResultWaits:
    """What an attempt does while it waits for the result of a run."""

    lending_place: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    """The engine of tasks sets this, so that the awaited run can have the attempt's place in the worker."""


@dataclass(frozen=True, slots=True)
class Runtime:
    """The parts of the running app that user code needs."""

    extensions: Extensions
    loop: asyncio.AbstractEventLoop
    threads: ThreadPool
    clock: Clock
    reference: Callable[..., Any]
    """Creates the references that ``at()`` returns."""
    search: Callable[[Any, Any], Awaitable[Any]]
    """Sends a request of ``model/search.py`` to a worker, and returns the answer as the given type."""
    outages: OutageDetector = field(default_factory=OutageDetector)
    waits: ResultWaits = field(default_factory=ResultWaits)


@contextlib.contextmanager
def headers(**values: str) -> Iterator[Mapping[str, str]]:
    """Add headers to the calls and messages of a block, and yield all headers that are in effect.

    Headers are short strings that travel with calls, nested calls and messages. ``values`` are the new ones by name;
    without any, the block only reads the headers.

    >>> with headers(request_id="r1"), headers(user="anna") as current:
    ...     dict(current)
    {'request_id': 'r1', 'user': 'anna'}

    Raises InvalidArgument if a value is not text, and LimitExceeded beyond 64 headers or 8,192 bytes. The headers of a
    trace do not count toward that.
    """
    merged = {**(current_headers.get() or {}), **values}
    if values:  # reading never fails, although a propagator may have exceeded the limit
        trace: dict[str, str] = {name: merged[name] for name in TRACE_HEADERS if name in merged}
        _check_size({name: value for name, value in merged.items() if name not in trace}, HEADER_BYTES_MAX)
        if not trace.keys().isdisjoint(values):
            _check_size(trace, TRACE_BYTES_MAX)
    token = current_headers.set(merged)
    try:
        yield MappingProxyType(merged)
    finally:
        current_headers.reset(token)


def read_only_refusal(context: Context) -> AccessDenied | None:
    """Return the error to raise on an attempt to write if the current request is read-only, and else None.

    Only ``@read`` and ``@stream`` methods obey the ``READ_ONLY`` header. Other code ignores it, because a stored
    message or run may have the header.
    """
    if (context.is_read or context.is_stream) and READ_ONLY in (current_headers.get() or ()):
        return AccessDenied(
            "this request may only read: if it comes from a link on another site, use POST; otherwise give its process "
            "the right to write to the app"
        )
    return None


def _check_size(values: Mapping[str, str], bytes_max: int) -> None:
    size = sum(_size(name, value) for name, value in values.items())
    if size > bytes_max or len(values) > HEADERS_MAX:
        raise LimitExceeded(
            f"the headers are too large ({len(values)} with {size} bytes): at most {HEADERS_MAX} with "
            f"{bytes_max} bytes fit; pass large values as arguments"
        )


def _size(name: str, value: str) -> int:
    try:
        return len((name + value).encode())
    except TypeError, UnicodeError:
        raise InvalidArgument(f"invalid header {name!r}: expected text that UTF-8 can encode, not {value!r}") from None
