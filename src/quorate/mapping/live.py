"""A value that is updated in the background, and an iterator over its changes."""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, NoReturn, final

from quorate.client.flow import Flow
from quorate.mapping.wakeup import Wakeup
from quorate.recipes.context import NOT_PICKLED, TaskRunner
from quorate.recipes.endless import wait_limit

__all__ = ["AsyncUpdates", "Live"]


WAIT_SECONDS: Final = 3600.0
_NOTHING: Final[Any] = object()


@final
class Live[T]:
    """A value that is replaced as a whole."""

    __slots__ = ("closed", "listeners", "value")

    def __init__(self, value: T) -> None:
        self.value = value
        self.closed = False
        self.listeners: list[Callable[[T, T], object]] = []

    def publish(self, value: T) -> None:
        """Replace the value by another one, and notify the listeners."""
        old, self.value = self.value, value
        self._notify(old, value)

    def close(self) -> None:
        """Mark the value as final, which ends all iterations."""
        self.closed = True
        self._notify(self.value, self.value)

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def _notify(self, old: T, new: T) -> None:
        for listener in list(self.listeners):
            listener(old, new)

    def listen(self, listener: Callable[[T, T], object]) -> Callable[[], None]:
        """Call ``listener(old, new)`` after each change, and with the same value twice at the end. It must not block.

        Return a function that removes the listener.
        """
        self.listeners.append(listener)

        def remove() -> None:
            with contextlib.suppress(ValueError):
                self.listeners.remove(listener)

        return remove


class _Updates[T]:
    """The logic of the iterators for threads and for asyncio."""

    def __init__(self, live: Live[T], owner: object) -> None:
        self._live = live
        self._owner = owner  # keeps the mapping alive, and so its updates
        self._last: T = _NOTHING
        self._closed = False
        wakeup = self._wakeup = Wakeup()  # the listener must not refer to self, or the iterator is never collected
        self._stop_listening = live.listen(lambda old, new: wakeup.set())
        weakref.finalize(self, self._stop_listening).atexit = False

    def _next(self, timeout: float) -> Flow[T | None]:
        deadline = time.monotonic() + timeout
        while not self._closed:
            value = self._live.value
            if value is not self._last:
                self._last = value
                return value
            left = deadline - time.monotonic()
            if left <= 0 or self._live.closed:
                break
            yield from self._wakeup.wait(left)
        return None

    @property
    def _is_over(self) -> bool:
        return self._closed or (self._live.closed and self._last is self._live.value)

    def _close(self) -> None:
        self._closed = True
        self._stop_listening()
        self._wakeup.set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}{', closed' if self._is_over else ''}>"


@final
class AsyncUpdates[T](_Updates[T]):
    """An iterator over a value that changes: the current value, and then each new one.

    If the value changes several times between two calls, only the latest is returned. Only one task at a time may
    iterate, and :meth:`close` from any task ends it.
    """

    def __init__(self, live: Live[T], runner: TaskRunner, owner: object = None) -> None:
        super().__init__(live, owner)
        self._runner = runner

    async def next(self, timeout: float = math.inf) -> T | None:
        """Return the next value, or None if there is none within ``timeout`` seconds or this iterator is closed."""
        return await self._runner.run(self._next(wait_limit(timeout)))

    async def close(self) -> None:
        """End the iteration. A second call does nothing."""
        self._close()

    def __aiter__(self) -> AsyncUpdates[T]:
        return self

    async def __anext__(self) -> T:
        while not self._is_over:
            value = await self.next(WAIT_SECONDS)
            if value is not None:
                return value
        raise StopAsyncIteration

    async def __aenter__(self) -> AsyncUpdates[T]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
