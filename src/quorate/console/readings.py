"""Reads that are too slow or too costly to repeat for each page, although pages ask again every second."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, final

from quorate.errors import QuorateError

__all__ = ["Reading", "Readings"]


@final
class Reading[T]:
    """The latest outcome of a read, which is a ``value`` or an ``error``, and the next read if one is under way."""

    def __init__(self) -> None:
        self.value: T | None = None
        self.error: QuorateError | None = None
        self._ended_at = self._due_at = -math.inf
        self._task: asyncio.Task[None] | None = None
        self.is_expired = False
        """Whether an action since the start of the latest read may have made its outcome wrong."""

    @property
    def age(self) -> float:
        """The seconds since the latest outcome."""
        return time.monotonic() - self._ended_at

    def refresh(self, read: Callable[[], Awaitable[T]], *, rest: float) -> None:
        """Start a read if one is due. Its value is then kept for ``rest`` times as long as the read took."""
        if (self._task is None or self._task.done()) and time.monotonic() >= self._due_at:
            self._task = asyncio.create_task(self._read(read, rest))

    def expire(self) -> None:
        """Make the next read due at once. The latest outcome stays until then."""
        if self._task is not None:
            self._task.cancel()
        self._task, self._due_at, self.is_expired = None, -math.inf, True

    async def _read(self, read: Callable[[], Awaitable[T]], rest: float) -> None:
        start = time.monotonic()
        try:
            self.value, self.error = await read(), None
        except QuorateError as error:
            self.value, self.error, rest = None, error, 0
        self._ended_at, self.is_expired = time.monotonic(), False
        self._due_at = self._ended_at + rest * (self._ended_at - start)

    async def wait(self, seconds: float | None) -> bool:
        """Wait for the read that is under way, and return whether it has ended. Otherwise it goes on."""
        task = self._task
        assert task is not None, "refresh() comes first"
        if not task.done():
            await asyncio.wait([task], timeout=seconds)
        if not task.done() or task.cancelled():
            return False
        task.result()  # a bug must not leave the previous value standing
        return True

    async def aclose(self) -> None:
        """End the read that is under way."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])


@final
class Readings[T]:
    """The readings that were used last. Every read has a time limit, so a forgotten one ends by itself."""

    def __init__(self, size: int) -> None:
        self._size: Final = size
        self._readings: dict[Hashable, Reading[T]] = {}

    def __getitem__(self, key: Hashable) -> Reading[T]:
        reading = self._readings.pop(key) if key in self._readings else Reading[T]()
        self._readings[key] = reading
        if len(self._readings) > self._size:
            del self._readings[next(iter(self._readings))]
        return reading

    def clear(self) -> None:
        """Forget all values, because an action has changed them."""
        self._readings.clear()

    async def aclose(self) -> None:
        """End the reads that are under way."""
        await asyncio.gather(*(reading.aclose() for reading in self._readings.values()))
