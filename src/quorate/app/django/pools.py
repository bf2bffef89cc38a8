"""Fits a worker's threads and the pools of ``OPTIONS["pool"]`` to each other.

A task keeps its connection until it ends, and fails if it waits too long for one. So a pool needs a connection for each
thread, and one for the relay of each app. The functions here take the number of threads of each app.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from django.db import connections

__all__ = ["THREADS", "count_connections", "find_small_pools", "fit_to_pools", "grow_pools"]

THREADS: Final = 16
"""The default number of threads for the app in ``QUORATE_APP``, and for a queue with unlimited concurrency."""

_log = logging.getLogger("quorate.app")


def _max_sizes() -> dict[str, Any]:
    """Return the ``max_size`` of each database that has a pool of psycopg, or None if the settings leave it open."""
    pools = {alias: entry["OPTIONS"].get("pool") for alias, entry in connections.settings.items()}
    return {
        alias: None if pool is True else pool.get("max_size")
        for alias, pool in pools.items()
        if pool and connections[alias].vendor == "postgresql"
    }


def count_connections(threads: list[int]) -> int:
    """Return how many connections to one database a worker may need."""
    return sum(threads) + len(threads)


def find_small_pools(threads: list[int]) -> dict[str, int]:
    """Return the ``max_size`` of each pool that is too small, by alias."""
    return {alias: size for alias, size in _max_sizes().items() if size and size < count_connections(threads)}


def fit_to_pools(threads: list[int]) -> list[int]:
    """Return as many of the threads as every ``max_size`` allows, but at least one for each app."""
    for alias, size in sorted(find_small_pools(threads).items(), key=lambda item: item[1])[:1]:
        threads = [max(count * (size - len(threads)) // sum(threads), 1) for count in threads]
        _log.warning(
            "running only %d threads, because the pool of the database %s has %d connections", sum(threads), alias, size
        )
    return threads


def grow_pools(threads: list[int]) -> None:
    """Let the pools without a ``max_size`` grow as needed. Their default of four suits only a web server's process."""
    for alias, size in _max_sizes().items():
        if size is None:
            pool = connections[alias].pool
            pool.open()
            pool.resize(pool.min_size, max(pool.max_size, count_connections(threads)))
