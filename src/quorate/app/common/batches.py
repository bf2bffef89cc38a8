"""Splits work that grows with the size of an app into bounded parts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from quorate.client.capabilities import Capabilities

__all__ = ["guarded_rows_max", "in_batches", "read_each"]


READS_AT_ONCE: Final = 8
ZOOKEEPER_GUARDED_ROWS_MAX: Final = 16
CONSUL_GUARDED_ROWS_MAX: Final = 31
"""How many rows one Consul transaction can check and write.

Consul allows 64 operations. Each row takes two of them, and the session takes one.
"""


def guarded_rows_max(service: Capabilities) -> int:
    """Return how many existing rows a transaction should replace or delete, if it has a condition for each.

    In ZooKeeper, each such condition conflicts with one in 256 of the keys that others create meanwhile; see
    ``backends/zookeeper/writer.py``. So a busy app would refuse a full transaction again and again.
    """
    limits = {"zookeeper": ZOOKEEPER_GUARDED_ROWS_MAX, "consul": CONSUL_GUARDED_ROWS_MAX}
    return limits.get(service.service, service.transaction_operations)


def in_batches[T](items: Sequence[T], size: int) -> list[list[T]]:
    """Split items into lists of at most ``size``.

    >>> in_batches("abcde", 2)
    [['a', 'b'], ['c', 'd'], ['e']]
    """
    return [list(items[start : start + size]) for start in range(0, len(items), size)]


async def read_each[T](names: Iterable[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Return the result of ``read`` for each name, in their order. A few reads run at a time, and an error ends all."""
    ordered = list(names)
    unread = iter(ordered)
    results: dict[str, T] = {}

    async def keep_reading() -> None:
        for name in unread:
            results[name] = await read(name)

    readers = [asyncio.ensure_future(keep_reading()) for _ in ordered[:READS_AT_ONCE]]
    try:
        await asyncio.gather(*readers)
    finally:
        for reader in readers:
            reader.cancel()
    return {name: results[name] for name in ordered}
