"""Ways to wait that asyncio lacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import cast

__all__ = ["gather_all"]


async def gather_all[T](awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Return all results. Raises the first error only when all have ended, so that no work is left running."""
    outcomes = await asyncio.gather(*awaitables, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return cast("list[T]", outcomes)
