"""A value that others keep up to date: read without waiting, and iterated over as it changes."""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, Generic, TypeVar, final

from quorate.client.flow import seconds
from quorate.mapping.scripts import Runner, Script

__all__ = ["AsyncUpdates", "Live", "Updates"]

T = TypeVar("T")

LOOK_SECONDS: Final = 3600.0
_NOTHING: Final[Any] = object()


@final
class Live(Generic[T]):
    """A value that is replaced as a whole."""

    __slots__ = ("closed", "listeners", "revision", "value")

    def __init__(self, value: T) -> None:
        self.value = value
        self.revision = 0
        self.closed = False
        self.listeners: list[Callable[[T, T], object]] = []

    def publish(self, value: T, revision: int) -> None:
        """Replace the value and tell the listeners, if it is another one."""
        old, self.revision = self.value, revision
        if value != old or repr(value) != repr(old):  # 1 == True, and yet they are different settings
            self.value = value
            self._tell(old, value)

    def close(self) -> None:
        """The value does not change any more. Iterations end."""
        self.closed = True
        self._tell(self.value, self.value)

    def _tell(self, old: T, new: T) -> None:
        for listener in list(self.listeners):
            listener(old, new)

    def listen(self, listener: Callable[[T, T], object]) -> Callable[[], None]:
        """Call ``listener(old, new)`` after each change, and with the same value twice at the end. It must not block.

        Return a function that removes the listener.
        """
        self.listeners.append(listener)

        def end() -> None:
            with contextlib.suppress(ValueError):
                self.listeners.remove(listener)

        return end


class _Updates(Generic[T]):
    """What both iterators do."""

    def __init__(self, live: Live[T], runner: Runner, owner: object = None) -> None:
        self._live = live
        self._runner = runner
        self._owner = owner  # the follower, which updates the value as long as this object exists
        self._bell = runner.bell()
        self._last: T = _NOTHING
        self._closed = False
        bell = self._bell  # and not self, so that an iterator that is dropped is forgotten
        self._end = live.listen(lambda old, new: bell.ring())
        weakref.finalize(self, self._end).atexit = False

    def _next(self, timeout: float) -> Script[T | None]:
        deadline = time.monotonic() + timeout
        while not self._closed:
            value = self._live.value
            if value is not self._last:
                self._last = value
                return value
            left = deadline - time.monotonic()
            if left <= 0 or self._live.closed:
                break
            yield self._bell.wait(left)
        return None

    @property
    def _is_over(self) -> bool:
        return self._closed or (self._live.closed and self._last is self._live.value)

    def _close(self) -> None:
        self._closed = True
        self._end()
        self._bell.ring()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}{', closed' if self._is_over else ''}>"


@final
class AsyncUpdates(_Updates[T]):
    """An iterator over a value that changes: the current value, and then each new one.

    If the value changes several times between two calls, only the latest is returned. Only one task at a time may
    iterate, and :meth:`close` from any task ends it.
    """

    async def next(self, timeout: float = 5.0) -> T | None:
        """Return the next value, or None if there is none within ``timeout`` seconds or this iterator is closed."""
        found: T | None = await self._runner.run(self._next(seconds(timeout)))
        return found

    async def close(self) -> None:
        """End the iteration. A second call does nothing."""
        self._close()

    def __aiter__(self) -> AsyncUpdates[T]:
        return self

    async def __anext__(self) -> T:
        while not self._is_over:
            value = await self.next(LOOK_SECONDS)
            if value is not None:
                return value
        raise StopAsyncIteration

    async def __aenter__(self) -> AsyncUpdates[T]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


# Generated from the asyncio classes above by tools/sync_faces.py. Do not edit.


@final
class Updates(_Updates[T]):
    """An iterator over a value that changes: the current value, and then each new one.

    If the value changes several times between two calls, only the latest is returned. Only one thread at a time may
    iterate, and :meth:`close` from any thread ends it.
    """

    def next(self, timeout: float = 5.0) -> T | None:
        """Return the next value, or None if there is none within ``timeout`` seconds or this iterator is closed."""
        found: T | None = self._runner.run(self._next(seconds(timeout)))
        return found

    def close(self) -> None:
        """End the iteration. A second call does nothing."""
        self._close()

    def __iter__(self) -> Updates[T]:
        return self

    def __next__(self) -> T:
        while not self._is_over:
            value = self.next(LOOK_SECONDS)
            if value is not None:
                return value
        raise StopIteration

    def __enter__(self) -> Updates[T]:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
