"""Reads many rows of a store page by page, and leaves time for calls in between."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, final

__all__ = ["PacedScan", "scan_keys"]


REST_SECONDS_MAX: Final = 1.0


@final
class PacedScan[T]:
    """An async iterator over pages. ``read(after, limit)`` returns the rows after a row, or the first ones for None.

    An empty page ends it. With ``ends_short``, so does one below the limit, which saves a read.
    """

    def __init__(
        self, read: Callable[[T | None, int], Awaitable[Sequence[T]]], limit: int, *, ends_short: bool = False
    ) -> None:
        self.limit = limit
        """The number of rows in the next page."""
        self.after: T | None = None
        """The last row so far."""
        self.is_done = False
        self._read = read
        self._ends_short = ends_short
        self._began = 0.0

    def __aiter__(self) -> PacedScan[T]:
        return self

    async def __anext__(self) -> Sequence[T]:
        self._began = time.monotonic()
        page = () if self.is_done else await self._read(self.after, self.limit)
        self.is_done = len(page) < (self.limit if self._ends_short else 1)
        if not page:
            raise StopAsyncIteration
        self.after = page[-1]
        return page

    async def rest(self, factor: float) -> None:
        """Pause for a multiple of the time that the last page took to read and to handle, unless no page follows."""
        if not self.is_done:
            await asyncio.sleep(min((time.monotonic() - self._began) * factor, REST_SECONDS_MAX))


def scan_keys(read: Callable[[bytes, int], Awaitable[list[bytes]]], start: bytes, limit: int) -> PacedScan[bytes]:
    """Return a scan of the keys from ``start`` on. ``read`` is :meth:`StateStore.keys` for one component."""
    return PacedScan(lambda after, limit: read(start if after is None else after + b"\0", limit), limit)
