"""Keeps the starts of tasks from outrunning the early erasure of ``min_retention``, which begins at 80% of a limit.

The brake reads the store's size, allows as many starts as fit below ``BRAKING_SHARE`` of each limit, and then reads the
size again. If the store is fuller, starts wait briefly for the erasure to make room. This module only delays starts;
``headroom.py`` refuses them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, final

from quorate.app.placement.table import Table
from quorate.app.runtime.tasks import Tasks
from quorate.app.stores.reserve import StoreUsage
from quorate.errors import QuorateError
from quorate.store.views import Limit

__all__ = ["StartBrake"]

BRAKING_SHARE: Final = 0.88
TASK_KEYS: Final = 4
TASK_BYTES: Final = 2048
"""The number of keys and bytes that a new task is assumed to take in the store."""
ALLOWED_STARTS_MIN: Final = 8
SAMPLE_SECONDS: Final = 1.0
"""How long a measurement of the store's size stays valid."""
POLL_SECONDS: Final = 0.02
WAIT_SECONDS = 2.0
"""The longest time for which the brake delays a start."""
OFF_TIME_FACTOR: Final = 10.0
"""How long the brake stays off after it has waited for room in vain, as a multiple of the time that it waited."""


@final
class StartBrake:
    """Throttles one worker's starts. ``count_erasable`` returns the number of runs past their ``min_retention``."""

    def __init__(
        self, tasks: Tasks, table: Table, read_usage: Callable[[], Awaitable[Mapping[Limit, StoreUsage]]],
        count_erasable: Callable[[], Awaitable[int]],
    ) -> None:  # fmt: skip
        self._tasks, self._table = tasks, table
        self._read_usage, self._count_erasable = read_usage, count_erasable
        self._allowed_starts = self._allowed_until = 0.0
        self._renewal: asyncio.Task[None] | None = None

    async def wait(self) -> None:
        """Return when one more task may start."""
        deadline = time.monotonic() + WAIT_SECONDS
        while (now := time.monotonic()) < deadline and (self._allowed_starts < 1 or now >= self._allowed_until):
            if self._renewal is None or self._renewal.done():
                self._renewal = self._tasks.start(self._renew())
            await asyncio.wait([self._renewal], timeout=deadline - now)
        self._allowed_starts -= 1

    async def _renew(self) -> None:
        began, fitting = time.monotonic(), -1.0
        with contextlib.suppress(QuorateError):  # the starts report an outage themselves
            if (fitting := await self._count_tasks_that_fit()) < 0 and await self._count_erasable():
                while fitting < 0 and time.monotonic() < began + WAIT_SECONDS:
                    await asyncio.sleep(POLL_SECONDS)
                    fitting = await self._count_tasks_that_fit()
        now = time.monotonic()
        if fitting < 0:
            self._allowed_starts, self._allowed_until = math.inf, now + POLL_SECONDS + OFF_TIME_FACTOR * (now - began)
        else:
            self._allowed_starts = max(fitting / max(len(self._table.workers), 1), ALLOWED_STARTS_MIN)
            self._allowed_until = now + SAMPLE_SECONDS

    async def _count_tasks_that_fit(self) -> float:
        """Return how many tasks fit below ``BRAKING_SHARE``. The number is negative if the store is fuller."""
        counts = (
            (BRAKING_SHARE * most - used) / (TASK_KEYS if limit is Limit.KEYS else TASK_BYTES)
            for limit, (used, most) in (await self._read_usage()).items()
        )
        return min(counts, default=math.inf)
