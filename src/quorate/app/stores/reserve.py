"""Writes that must succeed in a full cluster, because an app could not free any space without them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from quorate.api.aio_client import Client, Transaction
from quorate.api.core import Committed
from quorate.client.native import NativeBackend
from quorate.errors import LimitExceeded, StoreFull
from quorate.store.views import Limit

__all__ = ["StoreUsage", "client_name", "commit_with_reserve", "read_usage", "warn_full", "with_reserve"]


WARN_SECONDS: Final = 10.0

_log = logging.getLogger("quorate.app")
_warned_at = -math.inf


class StoreUsage(NamedTuple):
    """The size of the store in keys or bytes, and its limit without the reserve."""

    used: int
    most: int


def client_name(client: Client) -> str:
    """Return the name under which a client's writes count toward ``CLIENT_BYTES``, or "" if they do not."""
    backend = client._core.backend
    return backend.client_name if isinstance(backend, NativeBackend) else ""


async def read_usage(client: Client) -> dict[Limit, StoreUsage]:
    """Return the usage of the limits ``KEYS``, ``STORE_BYTES`` and, if it applies, ``CLIENT_BYTES``.

    The result is empty for services other than Quorate's own nodes.
    """
    status, usage = await client.status(), {}
    for field, limit in ("keys", Limit.KEYS), ("bytes", Limit.STORE_BYTES):
        used, most = status.get("store", {}).get(field), status.get("limits", {}).get(str(limit.value))
        if used is not None and most:
            usage[limit] = StoreUsage(used, most)
    backend, most = client._core.backend, status.get("limits", {}).get(str(Limit.CLIENT_BYTES.value))
    if most and isinstance(backend, NativeBackend) and backend.client_name:
        used = await client._runner.run(backend.client_bytes(client._core.timeout))
        if used is not None:
            usage[Limit.CLIENT_BYTES] = StoreUsage(used, most)
    return usage


async def commit_with_reserve(transaction: Transaction, **options: Any) -> Committed:
    """Commit a transaction, in the cluster's reserve if there is no other room."""
    return await with_reserve(lambda reserve: transaction.commit(reserve=reserve, **options))


async def with_reserve[T](commit: Callable[[bool], Awaitable[T]]) -> T:
    """Call ``commit(False)``. If the store is full, call ``commit(True)``, which has to use the reserve."""
    try:
        return await commit(False)
    except StoreFull as full:
        committed = await commit(True)
        warn_full(full)
        return committed


def warn_full(error: LimitExceeded) -> None:
    """Log, at most every few seconds, that a write has needed the reserve."""
    global _warned_at
    if time.monotonic() >= _warned_at + WARN_SECONDS:
        _warned_at = time.monotonic()
        _log.warning("the store is full, so components can only read and delete state: %s", error)
