"""Classes for threads. Generated from recipes/counter.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import final

from quorate.client.keys import Key
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.counter import CounterFlows, _integer

__all__ = ["Counter"]


@final
class Counter:
    """A 64-bit integer that any number of processes add to. It starts at 0. Made by :meth:`Client.counter`.

    Each addition happens exactly once, even if the client has to send it again. If its outcome is still unknown after
    ``timeout``, it raises RequestTimeout, and another call would be another addition.

    A sum that does not fit raises Rejected, and the counter stays as it was. When the connection is SUSPENDED, calls
    wait for the cluster. After it was LOST, later calls work again by themselves.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     hits = client.counter("hits")
    ...     hits.increment(), hits.increment(10), hits.decrement(), hits.get()
    (1, 11, 10, 10)
    """

    __slots__ = ("_flows", "_runner")

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key) -> None:
        self._flows = CounterFlows(context, name)
        self._runner = runner

    def increment(self, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Add ``by`` and return the sum.

        With ``ttl``, the value expires as in :meth:`Client.increment`, and the counter is then 0 again. Its name stays
        in the store, so use plain keys for an unbounded number of names.
        """
        return self._runner.run(self._flows.add(_integer(by, "increment"), timeout, ttl))

    def decrement(self, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> int:
        """Subtract ``by`` and return the result, which may be negative. ``ttl`` is that of :meth:`increment`."""
        return self._runner.run(self._flows.add(_integer(-_integer(by, "decrement"), "increment"), timeout, ttl))

    def get(self, *, timeout: float | None = None) -> int:
        """Return the value. It includes every addition that was acknowledged before the call."""
        return self._runner.run(self._flows.get(timeout))

    def set(self, value: int, *, expected: int | None = None, timeout: float | None = None) -> bool:
        """Set the value, with ``expected`` only if it has that value now. Return whether it was set.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     version = client.counter("schema")
        ...     version.set(7, expected=0), version.set(8, expected=0), version.get()
        (True, False, 7)
        """
        wanted = None if expected is None else _integer(expected, "expected value")
        return self._runner.run(self._flows.set(_integer(value, "value"), wanted, timeout))

    def __repr__(self) -> str:
        return f"<Counter {self._flows}>"
