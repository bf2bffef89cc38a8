"""Writes that must succeed in a full cluster, because an app could not free any space without them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from quorate.api.aio_client import Transaction
from quorate.api.core import Committed
from quorate.errors import LimitExceeded

__all__ = ["commit_with_reserve", "warn_full", "with_reserve"]

T = TypeVar("T")

WARN_SECONDS: Final = 10.0

_log = logging.getLogger("quorate.app")
_warned_at = -math.inf


async def commit_with_reserve(transaction: Transaction, **options: Any) -> Committed:
    """Commit a transaction, in the cluster's reserve if there is no other room."""
    return await with_reserve(lambda reserve: transaction.commit(reserve=reserve, **options))


async def with_reserve(commit: Callable[[bool], Awaitable[T]]) -> T:
    """Call ``commit(False)``. If the store is full, call ``commit(True)``, which has to use the reserve."""
    try:
        return await commit(False)
    except LimitExceeded as full:
        if not full._is_about_size:
            raise
        committed = await commit(True)
        warn_full(full)
        return committed


def warn_full(error: LimitExceeded) -> None:
    """Log, at most every few seconds, that a write has needed the reserve."""
    global _warned_at
    if time.monotonic() >= _warned_at + WARN_SECONDS:
        _warned_at = time.monotonic()
        _log.warning("the store is full, so components can only read and delete state: %s", error)
