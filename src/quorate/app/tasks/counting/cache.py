"""Keeps the last count of an app's tasks, and decides when to count again.

One worker counts for the whole app, and only when it is asked. Without workers, the process that asks counts.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, final

import msgspec

from quorate.app.placement.table import Table
from quorate.app.tasks.counting.figures import Census, CountQueues, Overview, QueueHistory, describe_queues

__all__ = ["QueueCounter"]

TIME_SHARE_MAX: Final = 1 / 20
"""The share of all time that counts may take. Their wall time is measured, because it includes the store's work."""
TIME_SHARE_TARGET: Final = 1 / 100
"""The share of time that counting should take. It determines the pause between two counts, within the range from
``PAUSE_SECONDS_MIN`` to ``PAUSE_SECONDS``."""
PAUSE_SECONDS_MIN: Final = 1.0
PAUSE_SECONDS: Final = 5.0
"""The usual upper limit of the pause between two counts. It is exceeded only to stay within ``TIME_SHARE_MAX``."""
PAUSE_SECONDS_MAX: Final = 120.0
LATE_SECONDS: Final = 5.0
"""A count that should have been replaced this long ago is not used, and the request waits for the next one."""
SMALL_APP_TASKS: Final = 32
SMALL_APP_RUNS: Final = 10_000
"""An app with at most ``SMALL_APP_TASKS`` tasks and this many runs is counted whenever a request wants fresh counts."""
BURST_SECONDS: Final = 5.0
"""How many seconds of counting a small app may spend beyond ``TIME_SHARE_MAX`` on requests for fresh counts."""


@final
class QueueCounter:
    """Answers requests for the figures of queues. ``count`` is never called twice at a time."""

    def __init__(self, table: Table, count: Callable[[], Awaitable[Census]]) -> None:
        self._table = table
        self._count = count
        self._history = QueueHistory()
        self._census: Census | None = None
        self._began_at = self._due_at = -math.inf
        """When the last successful count began, and when the next one may."""
        self._last_seconds = math.inf
        self._paid_at = -math.inf
        """The time at which all counts so far will amount to only ``TIME_SHARE_MAX`` of the elapsed time."""
        self._counting: asyncio.Task[None] | None = None
        self._expiry: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """End the count that is under way."""
        if self._counting is not None:
            self._counting.cancel()
        if self._expiry is not None:
            self._expiry.cancel()

    async def answer(self, request: CountQueues) -> Overview:
        """Return the last count, and begin the next one if it is due. Raises the errors of a count that it awaits."""
        now = time.monotonic()
        if request.wants_fresh and self._may_count_at_once(now):
            if self._counting is not None and not self._counting.done():  # it may have missed the caller's last change
                await asyncio.wait([self._counting])
            await asyncio.shield(self._begin_count())
        elif now >= self._due_at + LATE_SECONDS:
            await asyncio.shield(self._begin_count())
        elif now >= self._due_at:
            self._begin_count()
        return self._describe(request)

    def _may_count_at_once(self, now: float) -> bool:
        if self._census is None:
            return True
        runs = sum(one.delayed + one.waiting + one.retrying + one.failed for one in self._census.tasks.values())
        tasks = sum(entry.queue is not None for entry in self._census.programs.entries.values())
        is_small = tasks <= SMALL_APP_TASKS and runs <= SMALL_APP_RUNS
        return is_small and (self._paid_at - now) * TIME_SHARE_MAX < BURST_SECONDS

    def _begin_count(self) -> asyncio.Task[None]:
        if self._counting is None or self._counting.done():
            self._counting = asyncio.ensure_future(self._count_and_keep())
            self._counting.add_done_callback(lambda task: task.cancelled() or task.exception())  # it may be unawaited
        return self._counting

    async def _count_and_keep(self) -> None:
        began_at = time.monotonic()
        self._census = await self._count()
        self._history.add(self._census, [worker.session for worker in self._table.workers.values()])
        now = time.monotonic()
        # Use the faster of the last two counts, because a single slow one may be due to an outage.
        seconds = min(now - began_at, self._last_seconds, self._census.seconds_max)
        target_pause = min(max(seconds / TIME_SHARE_TARGET, PAUSE_SECONDS_MIN), PAUSE_SECONDS)
        self._due_at = now + min(max(target_pause, seconds / TIME_SHARE_MAX), PAUSE_SECONDS_MAX)
        self._paid_at = max(self._paid_at, began_at) + seconds / TIME_SHARE_MAX
        self._began_at, self._last_seconds = began_at, now - began_at
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(self._due_at + LATE_SECONDS - now, self._forget_attempts)

    def _forget_attempts(self) -> None:
        """Drop the ids of runs from a count that is too old to be used. The next count may never come."""
        assert self._census is not None, "a count has succeeded"
        self._census = self._census._replace(attempts=())

    def _describe(self, request: CountQueues) -> Overview:
        census, age = self._census, time.monotonic() - self._began_at
        assert census is not None, "a count has succeeded"
        queues = [one for one in describe_queues(census, self._table, age) if request.queue in (None, one.name)]
        if not request.wants_details:
            return Overview(census.at, age, [msgspec.structs.replace(one, tasks={}) for one in queues], census.gaps)
        return Overview(
            census.at, age, queues, census.gaps, {one.name: self._history.trend_of(one.name) for one in queues},
            [attempt for attempt in census.attempts if request.queue in (None, attempt.queue)],
        )  # fmt: skip
