"""Bounds the connections of the console. uvicorn accepts any number, and waits for a request without a time limit."""

from __future__ import annotations

import asyncio
from typing import Final

from uvicorn.protocols.http.h11_impl import H11Protocol

__all__ = ["BACKLOG", "bounded_protocol"]

CONNECTIONS_MAX: Final = 256
"""One more closes the connection that has waited longest for a request."""
BACKLOG: Final = 64
"""asyncio accepts this many connections in one turn. A request must be read before later turns push it out."""
PATIENCE_SECONDS: Final = 5.0
"""How long a whole request may take to arrive."""


def bounded_protocol() -> type[asyncio.Protocol]:
    """Return the HTTP protocol for one server."""
    opened: set[H11Protocol] = set()
    waiting: dict[H11Protocol, asyncio.TimerHandle] = {}  # the oldest first

    def forget(protocol: H11Protocol) -> None:
        opened.discard(protocol)
        if protocol in waiting:
            waiting.pop(protocol).cancel()

    def is_idle(protocol: H11Protocol) -> bool:
        return protocol.cycle is None or protocol.cycle.response_complete

    class Bounded(H11Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            opened.add(self)
            self._wait()
            if len(opened) > CONNECTIONS_MAX:
                oldest = next(filter(is_idle, waiting))  # this one, if all others are being answered
                forget(oldest)
                oldest.transport.abort()

        def on_response_complete(self) -> None:
            if self in opened:
                self._wait()
            super().on_response_complete()

        def connection_lost(self, exc: Exception | None) -> None:
            forget(self)
            super().connection_lost(exc)

        def _wait(self) -> None:
            if self in waiting:
                waiting.pop(self).cancel()
            waiting[self] = self.loop.call_later(PATIENCE_SECONDS, self._close_if_idle)

        def _close_if_idle(self) -> None:
            if is_idle(self):
                self.transport.close()

    return Bounded
