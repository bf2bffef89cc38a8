"""Counts the rows of ``enqueue``, and finds out whether some still exist. ``client`` is in the app's namespace."""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

from quorate.aio import Client
from quorate.app.core.batches import in_batches
from quorate.app.delivery.row_starts import SourceRow
from quorate.app.health.status import WorkCount
from quorate.app.tasks.intake.rows import INCOMING, end_of, folder_of, lane_of, level_of, task_of, time_of
from quorate.client.keys import prefix_end
from quorate.client.native import NativeBackend

__all__ = ["count_enqueued", "has_enqueued_rows"]

SAMPLED_LANES: Final = 16
"""A task's age is that of the oldest row in its first lanes, and in the first lane of as many further priorities."""
READS_AT_ONCE: Final = 64


async def count_enqueued(client: Client, now: float) -> dict[str, WorkCount]:
    """Return the number and the age of the rows, by task."""
    piles: dict[str, WorkCount] = {}
    start, samples = INCOMING, 0
    while rows := await client.range(start, prefix_end(INCOMING), limit=1):
        name = rows[0].key
        if (task := task_of(name)) not in piles:
            piles[task], samples = WorkCount(await client.count(prefix=folder_of(task)), 0.0), 0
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
    if isinstance(backend := core.backend, NativeBackend):
        batches = in_batches([core.prefix + folder_of(task) + id for task, id in rows], READS_AT_ONCE)
        reads = [client._runner.run(backend.get_many(names, core.seconds(None))) for names in batches]
        found = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
    else:
        batches = in_batches([folder_of(task) + id for task, id in rows], READS_AT_ONCE)
        found = [await asyncio.gather(*map(client.get, names)) for names in batches]
    return [row is not None for row in itertools.chain(*found)]
