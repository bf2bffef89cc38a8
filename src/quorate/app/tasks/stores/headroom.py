"""Refuses new tasks while the store still has room for the outcomes of those that it holds.

An ended run is larger than a waiting one, and stays for its retention. So a backlog that had filled the store to its
limit could not drain. Only Quorate's own nodes report their size and limits.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, final

from quorate.app.stores.reserve import StoreUsage
from quorate.client.outcomes import HISTORY_ADVICE
from quorate.errors import QuorateError, StoreFull
from quorate.store.views import Limit

__all__ = ["Headroom"]

OUTCOME_KEYS: Final = 1
OUTCOME_BYTES: Final = 1024
"""By how much a task may grow until it has ended.

This allows for a result of 400 bytes, the record of its attempt, and its keys.
"""
RUNS_PER_OUTCOME: Final = 2
"""Erasing this many ended runs, however small, makes room for one outcome."""
TASK_KEYS_MIN: Final = 3
"""The keys of an open task: its id, its key in the index, and its place in a lane or its time."""
RELAYED_SHARE: Final = 1 / 32
RELAYED_ROOM_MIN: Final = {Limit.KEYS: 100_000, Limit.STORE_BYTES: 8 << 20, Limit.CLIENT_BYTES: 8 << 20}
"""Starts that were accepted earlier, as messages or rows, may use half of a limit's reserve. Otherwise a store that
such rows have filled could never turn one of them into a run."""
SAMPLE_SECONDS: Final = 0.5
"""How often a worker asks for the size of the store while it gets starts."""
COUNT_PAUSE_FACTOR: Final = 20.0
"""The pause between two counts of the tasks while starts are refused, as a multiple of the last count's duration."""


@final
class Headroom:
    """One process's view of the store. It may be a moment old, which the nodes' reserve covers.

    ``read_usage`` returns the use of each limit, and ``count_tasks`` the number of the app's tasks that have not ended.
    ``count_erasable`` returns the number of runs that may be erased early.
    """

    def __init__(
        self, read_usage: Callable[[], Awaitable[Mapping[Limit, StoreUsage]]],
        count_tasks: Callable[[], Awaitable[int]], count_erasable: Callable[[], Awaitable[int]],
    ) -> None:  # fmt: skip
        self._read_usage = read_usage
        self._count_tasks = count_tasks
        self._count_erasable = count_erasable
        self._usage: Mapping[Limit, StoreUsage] = {}
        self._counted_tasks = self._counted_keys = 0
        """The last count, and the fewest keys that the store has had since then."""
        self._sample_at = self._count_at = -math.inf
        self._sampling: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """End the read that is under way."""
        if self._sampling is not None:
            self._sampling.cancel()
            await asyncio.wait([self._sampling])

    async def check(self, *, is_relayed: bool) -> None:
        """Raise StoreFull if the store has no room for the outcomes of more tasks. Only a refusal may wait."""
        if time.monotonic() >= self._sample_at and (self._sampling is None or self._sampling.done()):
            self._sampling = asyncio.create_task(self._sample(), context=contextvars.Context())
        limit = self._find_exceeded(is_relayed=is_relayed)
        if limit is not None and self._sampling is not None and not self._sampling.done():  # there may be room again
            await asyncio.wait([self._sampling])
            limit = self._find_exceeded(is_relayed=is_relayed)
        if limit is not None:
            raise StoreFull(
                f"the remaining room under the cluster limit {limit.name} is kept for the results of waiting tasks: "
                f"let them end, raise it with `quorate limits`, or {HISTORY_ADVICE}"
            )

    def _find_exceeded(self, *, is_relayed: bool) -> Limit | None:
        if not self._usage:
            return None
        # Any key that is newer than the last count may belong to a task. So a store with much room needs no count.
        tasks = self._counted_tasks + (self._usage[Limit.KEYS].used - self._counted_keys) // TASK_KEYS_MIN
        for limit, (used, most) in self._usage.items():
            growth = OUTCOME_KEYS if limit is Limit.KEYS else OUTCOME_BYTES
            extra = max(most * RELAYED_SHARE, RELAYED_ROOM_MIN[limit]) if is_relayed else 0
            if (tasks or is_relayed) and used + tasks * growth > most + extra:
                return limit
        return None

    async def _count_tasks_without_room(self) -> int:
        """Count the open tasks, minus the number of outcomes for which early erasure can make room."""
        if not (tasks := await self._count_tasks()):
            return 0
        return max(tasks - await self._count_erasable() // RUNS_PER_OUTCOME, 0)

    async def _sample(self) -> None:
        with contextlib.suppress(QuorateError):  # the starts report an outage themselves
            if not (usage := await self._read_usage()):
                self._sample_at = math.inf
                return
            keys, began = usage[Limit.KEYS].used, time.monotonic()
            may_count = began >= self._count_at or self._find_exceeded(is_relayed=False) is None
            earlier, self._usage, self._counted_keys = self._usage, usage, min(self._counted_keys, keys)
            if self._find_exceeded(is_relayed=False) is not None and may_count:
                self._usage = earlier  # an estimate alone must not begin to refuse starts
                self._counted_tasks = await self._count_tasks_without_room()
                self._usage, self._counted_keys = usage, keys
                self._count_at = time.monotonic() + COUNT_PAUSE_FACTOR * (time.monotonic() - began)
        self._sample_at = time.monotonic() + SAMPLE_SECONDS
