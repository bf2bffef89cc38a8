"""Splits work that grows with the size of an app into bounded parts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

__all__ = ["in_batches", "read_each"]


READS_AT_ONCE: Final = 8


def in_batches[T](items: Sequence[T], size: int) -> list[list[T]]:
    """Split items into lists of at most ``size``.

    >>> in_batches("abcde", 2)
    [['a', 'b'], ['c', 'd'], ['e']]
    """
    return [list(items[start : start + size]) for start in range(0, len(items), size)]


async def read_each[K, T](names: Iterable[K], read: Callable[[K], Awaitable[T]]) -> dict[K, T]:
    """Return the result of ``read`` for each name, in their order. A few reads run at a time, and an error ends all."""
    ordered = list(names)
    unread = iter(ordered)
    results: dict[K, T] = {}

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
