"""Watches how fast the cluster's store grows, for an app that keeps its state there."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Final, final

from quorate.api.aio_client import Client
from quorate.app.health.status import Filling
from quorate.app.stores.cluster import ClusterStore
from quorate.app.stores.reserve import read_usage
from quorate.errors import QuorateError
from quorate.store.views import Limit

__all__ = ["SAMPLE_SECONDS", "StoreGrowth", "seconds_left"]

SAMPLE_SECONDS: Final = 60.0
SAMPLES_MIN: Final = 5
SAMPLES_MAX: Final = 15
WARN_SECONDS: Final = 86_400.0
FULL_SHARE: Final = 0.95
"""The share of a limit at which the store is reported as nearly full, whether or not it is still growing."""
EARLY_ERASURE_SHARE: Final = 0.85
"""The share of a limit up to which growth causes no warning, if the app uses ``min_retention``.

Such an app is expected to fill 80% of the limit before it erases runs early.
"""


def seconds_left(samples: Sequence[tuple[float, int]], limit: int) -> float | None:
    """Return when a size reaches its limit, given times and sizes, or None unless both halves of them show growth.

    >>> seconds_left([(0, 100), (60, 160), (120, 280)], 1000)
    720.0
    >>> seconds_left([(0, 100), (60, 900), (120, 900)], 1000) is None  # an import has ended
    True
    """
    first, middle, last = samples[0], samples[len(samples) // 2], samples[-1]
    rate = min((end[1] - start[1]) / (end[0] - start[0]) for start, end in ((first, middle), (middle, last)))
    return max(limit - last[1], 0) / rate if rate > 0 else None


@final
class StoreGrowth:
    """The recent sizes of the store. Other services than Quorate's own cluster do not report them."""

    def __init__(self, client: Client, store: ClusterStore, *, erases_early: bool) -> None:
        self.filling: Filling | None = None
        """The limit that will be reached first, if that takes less than a day."""
        self.full: Filling | None = None
        """A limit that was nearly reached at the last :meth:`check_usage`."""
        self._client = client
        self._store = store
        self._warn_above_share = EARLY_ERASURE_SHARE if erases_early else 0.0
        self._samples: dict[Limit, deque[tuple[float, int]]] = {}

    async def check_usage(self) -> None:
        """Ask the cluster whether its store is nearly full. Errors of the cluster propagate."""
        usage = await self._store.read_usage()
        levels = [Filling(0.0, limit.name.lower(), used, most) for limit, (used, most) in usage.items()]
        self.full = next((level for level in levels if level.used >= level.most * FULL_SHARE), None)

    async def sample(self) -> float:
        """Ask the cluster for its size. Returns when to repeat that."""
        try:
            usage = await read_usage(self._client)
        except QuorateError:  # health reports the outage
            return SAMPLE_SECONDS
        found = []
        for limit, (used, most) in usage.items():
            samples = self._samples.setdefault(limit, deque(maxlen=SAMPLES_MAX))
            samples.append((time.monotonic(), used))
            seconds = seconds_left(samples, most) if len(samples) >= SAMPLES_MIN else None
            if seconds is not None and seconds < WARN_SECONDS and used > most * self._warn_above_share:
                found.append(Filling(seconds, limit.name.lower(), used, most))
        self.filling = min(found, key=lambda one: one.seconds, default=None)
        return SAMPLE_SECONDS
