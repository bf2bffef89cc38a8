"""Classes for threads. Generated from mapping/live.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import math
from types import TracebackType
from typing import final

from quorate.mapping.live import WAIT_SECONDS, Live, _Updates
from quorate.recipes.context import ThreadRunner
from quorate.recipes.endless import wait_limit

__all__ = ["Updates"]


@final
class Updates[T](_Updates[T]):
    """An iterator over a value that changes: the current value, and then each new one.

    If the value changes several times between two calls, only the latest is returned. Only one thread at a time may
    iterate, and :meth:`close` from any thread ends it.
    """

    def __init__(self, live: Live[T], runner: ThreadRunner, owner: object = None) -> None:
        super().__init__(live, owner)
        self._runner = runner

    def next(self, timeout: float = math.inf) -> T | None:
        """Return the next value, or None if there is none within ``timeout`` seconds or this iterator is closed."""
        return self._runner.run(self._next(wait_limit(timeout)))

    def close(self) -> None:
        """End the iteration. A second call does nothing."""
        self._close()

    def __iter__(self) -> Updates[T]:
        return self

    def __next__(self) -> T:
        while not self._is_over:
            value = self.next(WAIT_SECONDS)
            if value is not None:
                return value
        raise StopIteration

    def __enter__(self) -> Updates[T]:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
