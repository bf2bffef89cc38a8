"""Counts the rows of ``enqueue``, and finds out whether some still exist. ``client`` is in the app's namespace."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Final, cast

from quorate.aio import Client
from quorate.app.common.batches import in_batches
from quorate.app.delivery.row_starts import SourceRow
from quorate.app.health.status import WorkCount
from quorate.app.tasks.intake.listing import name_cache_of
from quorate.app.tasks.intake.rows import INCOMING, end_of, folder_of, lane_of, level_of, task_of, time_of
from quorate.client.keys import prefix_end
from quorate.client.native import NativeBackend

if TYPE_CHECKING:
    from quorate.backends.backend import ServiceBackend

__all__ = ["count_enqueued", "has_enqueued_rows"]

SAMPLED_LANES: Final = 16
"""How many of a task's lanes are read to estimate the age of its oldest row. After these lanes, only the first lane of
each lower priority is read, for at most the same number of priorities."""
READS_AT_ONCE: Final = 64

_END: Final = prefix_end(INCOMING)


async def count_enqueued(client: Client, now: float) -> dict[str, WorkCount]:
    """Return the number and the age of the rows, by task. On Consul, the figures of a large backlog may lag."""
    if (name_cache := name_cache_of(client)) is not None:
        await name_cache.refresh()

    async def find_next(start: bytes) -> list[bytes]:
        if name_cache is not None:
            return name_cache.names(start, _END, 1)
        return [row.key for row in await client.range(start, _END, limit=1)]

    piles: dict[str, WorkCount] = {}
    start, samples = INCOMING, 0
    while names := await find_next(start):
        name = names[0]
        if (task := task_of(name)) not in piles:
            count = await (name_cache or client).count(folder_of(task), prefix_end(folder_of(task)))
            piles[task], samples = WorkCount(count, 0.0), 0
        piles[task].age = max(piles[task].age, now - (time_of(name) or now))
        samples += 1
        if samples < 2 * SAMPLED_LANES:
            start = end_of(lane_of(name) if samples < SAMPLED_LANES else level_of(name))
        else:
            start = max(prefix_end(folder_of(task)), name + b"\0")
    return piles


async def has_enqueued_rows(client: Client, rows: list[SourceRow]) -> list[bool]:
    """Return whether each row exists. The id of a row is its name within the folder of its task."""
    core = client._core
    if client.capabilities.service != "quorate":
        keys, existing = [core.prefix + folder_of(task) + id for task, id in rows], set[bytes]()
        for batch in in_batches(keys, READS_AT_ONCE):
            reading = cast("ServiceBackend", core.backend).get_existing(batch, core.seconds(None))
            existing.update(row.key for row in await client._runner.run(reading))
        return [key in existing for key in keys]
    if isinstance(backend := core.backend, NativeBackend):
        batches = in_batches([core.prefix + folder_of(task) + id for task, id in rows], READS_AT_ONCE)
        reads = [client._runner.run(backend.get_many(names, core.seconds(None))) for names in batches]
        found = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
    else:
        batches = in_batches([folder_of(task) + id for task, id in rows], READS_AT_ONCE)
        found = [await asyncio.gather(*map(client.get, names)) for names in batches]
    return [row is not None for row in itertools.chain(*found)]
