"""Erases ended rows: after their retention, and earlier if the nodes run short of room. The first keeper does this."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Literal, final

from msgspec.structs import replace

from quorate.app.delivery.row_starts import RowSources
from quorate.app.state.key import Storage
from quorate.app.state.origins import may_repeat, next_look
from quorate.app.stores.reserve import StoreUsage
from quorate.app.tasks import remnants
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.stores.interface import Change, StoredRow
from quorate.app.tasks.upkeep import Chore, Keeper
from quorate.app.transport.waiting import gather_all
from quorate.errors import QuorateError
from quorate.store.views import Limit

__all__ = ["Erasure", "find_needed_rows"]

BATCH_ROWS: Final = 512
LATE_SECONDS_MIN: Final = 1.0
LATE_SECONDS_MAX: Final = 30.0
LATE_SHARE: Final = 0.2
"""Rows are erased in batches, so one may stay longer by this share of the app's shortest retention."""
SHORT_SHARE: Final = 0.8
"""The nodes run short if they use more than this share of a limit."""
ROW_KEYS: Final = 4
ROW_BYTES: Final = 4096
"""What erasing a row is assumed to free. A high guess makes the batches small, so that no more go than necessary."""
KEYS_PER_SECOND: Final = 100_000
BYTES_PER_SECOND: Final = 100 << 20
"""The fastest expected growth of the store. Its size is read again before it could reach a limit at these rates."""
USAGE_SECONDS_MIN: Final = 0.05
USAGE_SECONDS_MAX: Final = 10.0

_log = logging.getLogger("quorate.app")


async def find_needed_rows(rows: Sequence[TaskRow], storage: Storage, sources: RowSources) -> set[RowKey]:
    """Return the ended rows that must stay: a parent lacks their outcome, or something could start them again."""
    needed = {row.key for row in rows if row.parents}
    origins = list(dict.fromkeys(row.origin for row in rows if row.origin is not None))
    repeats = dict(zip(origins, await gather_all([may_repeat(storage, origin) for origin in origins]), strict=True))
    needed.update(row.key for row in rows if row.origin is not None and repeats[row.origin])
    by_task: dict[str, dict[bytes, bytes]] = {}
    for row in rows:
        if row.source:
            by_task.setdefault(row.task, {})[row.id.encode()] = row.source
    for task, source_rows in by_task.items():
        needed.update((task, id.decode()) for id in await sources.find_unerasable_runs(task, source_rows))
    return needed


@final
class Erasure:
    """``read_usage`` is None if the rows are not in Quorate's nodes. ``shortest`` returns the shortest retention."""

    def __init__(
        self, keeper: Keeper, find_needed: Callable[[Sequence[TaskRow]], Awaitable[set[RowKey]]],
        shortest: Callable[[], float], read_usage: Callable[[], Awaitable[Mapping[Limit, StoreUsage]]] | None,
    ) -> None:  # fmt: skip
        self._keeper, self._store = keeper, keeper.editor.store
        self._find_needed, self._shortest, self._read_usage = find_needed, shortest, read_usage
        self.chore: Final = Chore(keeper, self._erase_expired)
        self._has_announced = False
        self._wake_watcher = asyncio.Event()
        self._watcher = keeper.tasks.repeat(self._make_room, after=math.inf, wake=self._wake_watcher)

    def note_workers(self) -> None:
        """Note that this worker may have become the first keeper."""
        self.chore.wake()
        self._wake_watcher.set()

    def close(self) -> None:
        """Stop erasing in this worker."""
        self.chore.close()
        self._watcher.cancel()

    async def _erase_expired(self) -> float:
        keeper = self._keeper
        if keeper.rank() > 0:
            return math.inf
        rows, next_time, _ = await self._store.find_due("erase_at", until := keeper.now(), BATCH_ROWS)
        await self._erase(rows, "erase_at")
        seconds = math.inf if next_time is None else next_time - keeper.now()
        if keeper.clock.is_manual:
            return 0.0 if rows else max(seconds, 1e-6)
        if rows and next_time is not None and next_time <= until:  # a batch of large rows may have few of them
            return 0.0
        shortest = self._shortest()  # no row that ends from now on is due earlier than that
        return max(min(seconds, shortest), min(max(LATE_SHARE * shortest, LATE_SECONDS_MIN), LATE_SECONDS_MAX) * 0.9)

    async def _erase(self, rows: Sequence[StoredRow], index: Literal["erase_at", "spare_at"]) -> None:
        """Erase rows. Those that are still needed get a later time in ``index``."""
        if not rows:
            return
        needed, now = await self._find_needed([stored.row for stored in rows]), self._keeper.now()

        def decide(row: TaskRow) -> TaskRow | None:
            if row.key in needed:
                return replace(row, **{index: next_look(row.ended or now, now)})
            return remnants.erase(row, now)

        await self._keeper.editor.apply([Change(stored, decide(stored.row)) for stored in rows])

    async def _make_room(self) -> float:
        """Erase one batch of spare rows if the nodes run short. Return the seconds until the next look."""
        if self._read_usage is None or self._keeper.rank() > 0:
            return math.inf
        try:
            if not (usage := await self._read_usage()):
                return math.inf
            excess = max(_in_rows(limit, used - SHORT_SHARE * most) for limit, (used, most) in usage.items())
            if excess > 0:
                count = min(math.ceil(excess), BATCH_ROWS)
                if rows := (await self._store.find_due("spare_at", self._keeper.now(), count))[0]:
                    self._announce()
                    await self._erase(rows, "spare_at")
                    return 0.0
        except QuorateError:  # health reports the outage
            return 1.0
        seconds = min(
            (1 - SHORT_SHARE if excess > 0 else 1 - used / most) * most / _growth_of(limit) / 2
            for limit, (used, most) in usage.items()
        )
        return min(max(seconds, USAGE_SECONDS_MIN), USAGE_SECONDS_MAX)

    def _announce(self) -> None:
        if not self._has_announced:
            self._has_announced = True
            _log.info("the cluster's store is above 80% of a limit, so the oldest ended tasks are erased early")


def _in_rows(limit: Limit, amount: float) -> float:
    return amount / (ROW_KEYS if limit is Limit.KEYS else ROW_BYTES)


def _growth_of(limit: Limit) -> float:
    return KEYS_PER_SECOND if limit is Limit.KEYS else BYTES_PER_SECOND
