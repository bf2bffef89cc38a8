"""``Feed``: passes values from the calls of a component to its open streams."""

from __future__ import annotations

import asyncio
import copy
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Literal, final

from quorate._switches import refuse_boolean
from quorate.errors import InvalidArgument, Overloaded

__all__ = ["Feed"]


@final
class Feed[T]:
    """Publishes values to the open streams of one instance, and never waits for them.

    >>> async def main() -> list[int]:
    ...     prices = Feed[int]()
    ...     subscriber = prices.subscribe(100)
    ...     prices.publish(110)
    ...     prices.close()
    ...     return [price async for price in subscriber]
    >>> asyncio.run(main())
    [100, 110]

    Each subscriber has a buffer of ``limit`` values. If that is full, ``overflow`` decides: with "error" the subscriber
    gets Overloaded after the buffered values, and with "drop" it misses the oldest one.

    Raises InvalidArgument for an invalid option.
    """

    def __init__(self, *, limit: int = 100, overflow: Literal["error", "drop"] = "error") -> None:
        refuse_boolean("limit", limit)
        if not isinstance(limit, int) or limit < 1:
            raise InvalidArgument(f"invalid limit={limit!r}: expected an integer of at least 1")
        if overflow not in ("error", "drop"):
            raise InvalidArgument(f"invalid overflow={overflow!r}: expected 'error' or 'drop'")
        self._limit = limit
        self._drops = overflow == "drop"
        self._subscribers: weakref.WeakSet[_Subscriber[T]] = weakref.WeakSet()  # ended streams drop out
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False

    @property
    def subscribers(self) -> int:
        """The number of subscribers."""
        return len(self._subscribers)

    def subscribe(self, *first: T) -> AsyncIterator[T]:
        """Return an iterator over ``first``, such as the current state, and all values published from now on."""
        self._loop = asyncio.get_running_loop()
        subscriber = _Subscriber(copy.deepcopy(first))
        self._subscribers.add(subscriber)
        if self._is_closed:
            self._end(subscriber, StopAsyncIteration())
        return subscriber

    def publish(self, value: T) -> None:
        """Send a copy of ``value`` to all subscribers, without waiting for them.

        Call it after the write, so that streams wait for the commit.
        """
        if self._loop is None or not self._subscribers:
            return
        value = copy.deepcopy(value)
        if asyncio._get_running_loop() is not self._loop:  # a `def` method
            self._loop.call_soon_threadsafe(self.publish, value)
            return
        for subscriber in list(self._subscribers):
            if len(subscriber.values) >= self._limit:
                if not self._drops:
                    text = f"the stream is more than {self._limit} values behind: start it again, and read it faster"
                    self._end(subscriber, Overloaded(text))
                    continue
                subscriber.values.popleft()
            subscriber.values.append(value)
            subscriber.changed.set()

    def close(self) -> None:
        """End all current and future iterations after their buffered values."""
        self._is_closed = True
        if self._loop is not None and asyncio._get_running_loop() is not self._loop:
            self._loop.call_soon_threadsafe(self.close)
            return
        for subscriber in list(self._subscribers):
            self._end(subscriber, StopAsyncIteration())

    def _end(self, subscriber: _Subscriber[T], ending: Exception) -> None:
        self._subscribers.discard(subscriber)
        subscriber.ending = ending
        subscriber.changed.set()

    def __repr__(self) -> str:
        return f"<Feed: {'closed' if self._is_closed else f'{self.subscribers} subscribers'}>"


@final
class _Subscriber[T](AsyncIterator[T]):
    def __init__(self, first: Iterable[T]) -> None:
        self.values = deque(first)
        self.changed = asyncio.Event()
        self.ending: Exception | None = None

    async def __anext__(self) -> T:
        while not self.values:
            if self.ending is not None:
                raise self.ending
            self.changed.clear()
            await self.changed.wait()
        return self.values.popleft()
