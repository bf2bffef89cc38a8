"""Counters: a 64-bit integer that many processes add to, each addition exactly once."""

from __future__ import annotations

import time
from typing import Final, final

from quorate.client.flow import Flow
from quorate.client.keys import Key, ttl_ms_of
from quorate.errors import InvalidArgument
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.names import Name
from quorate.store import commands

__all__ = ["AsyncCounter"]

_INT64: Final = 1 << 63


def _integer(value: int, argument: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not -_INT64 <= value < _INT64:
        raise InvalidArgument(f"invalid {argument} {value!r}: expected a signed 64-bit integer")
    return value


class CounterFlows:
    """What a counter does."""

    __slots__ = ("_context", "_key", "_name")

    def __init__(self, context: RecipeContext, name: Key) -> None:
        self._context = context
        self._name = Name(context, "counter", name)
        self._key = self._name.key(b"value")

    def add(self, by: int, timeout: float | None, ttl: float | None = None) -> Flow[int]:
        """Add in one log entry, and return the sum."""
        part = commands.do_increment(self._key, by, ttl_ms=0 if ttl is None else ttl_ms_of(ttl, owned=False))
        outcome = yield from self._name.write([], [part], self._context.seconds(timeout))
        total: int = outcome.parts[0]
        return total

    def get(self, timeout: float | None) -> Flow[int]:
        """Return the value."""
        limit = self._context.seconds(timeout)
        row = yield from self._context.backend.get(self._key, False, limit)
        if row is None:
            yield from self._name.check(limit, local=True)
            return 0
        try:
            return int(row.value)
        except ValueError:
            raise self._name.foreign_value(self._key, row.value) from None

    def set(self, value: int, expected: int | None, timeout: float | None) -> Flow[bool]:
        """Set the value, if it is as expected."""
        limit = self._context.seconds(timeout)
        deadline = time.monotonic() + limit
        put = [commands.do_put(self._key, b"%d" % value)]
        if expected is None:
            yield from self._name.write([], put, limit)
            return True
        is_expected = [commands.compare(self._key, "value", "==", b"%d" % expected)]
        outcome = yield from self._name.write(is_expected, put, limit)
        if outcome.succeeded or expected:
            return outcome.succeeded
        # A counter that was never used is 0 too.
        is_unused = [commands.compare(self._key, "version", "==", 0)]
        return (yield from self._name.write(is_unused, put, max(deadline - time.monotonic(), 0.0))).succeeded

    def __repr__(self) -> str:
        return f"{self._name}"


@final
class AsyncCounter:
    """A 64-bit integer that any number of processes add to. It starts at 0. Made by :meth:`Client.counter`.

    Each addition happens exactly once, even if the client has to send it again. If its outcome is still unknown after
    ``timeout``, it raises RequestTimeout, and another call would be another addition.

    A sum that does not fit raises Rejected, and the counter stays as it was. When the connection is SUSPENDED, calls
    wait for the cluster. After it was LOST, later calls work again by themselves.

    asyncio: A canceled addition may or may not have happened.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     hits = client.counter("hits")
    ...     await hits.increment(), await hits.increment(10), await hits.decrement(), await hits.get()
    (1, 11, 10, 10)
    """

    __slots__ = ("_flows", "_runner")

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key) -> None:
        self._flows = CounterFlows(context, name)
        self._runner = runner

    async def increment(self, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Add ``by`` and return the sum.

        With ``ttl``, the value expires as in :meth:`Client.increment`, and the counter is then 0 again. Its name stays
        in the store, so use plain keys for an unbounded number of names.
        """
        return await self._runner.run(self._flows.add(_integer(by, "increment"), timeout, ttl))

    async def decrement(self, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Subtract ``by`` and return the result, which may be negative. ``ttl`` is that of :meth:`increment`."""
        return await self._runner.run(self._flows.add(_integer(-_integer(by, "decrement"), "increment"), timeout, ttl))

    async def get(self, *, timeout: float | None = None) -> int:
        """Return the value. It includes every addition that was acknowledged before the call."""
        return await self._runner.run(self._flows.get(timeout))

    async def set(self, value: int, *, expected: int | None = None, timeout: float | None = None) -> bool:
        """Set the value, with ``expected`` only if it has that value now. Return whether it was set.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     version = client.counter("schema")
        ...     await version.set(7, expected=0), await version.set(8, expected=0), await version.get()
        (True, False, 7)
        """
        wanted = None if expected is None else _integer(expected, "expected value")
        return await self._runner.run(self._flows.set(_integer(value, "value"), wanted, timeout))

    def __repr__(self) -> str:
        return f"<Counter {self._flows}>"
