"""Reads and counts the backlog of tasks in the store."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final, final

from quorate.app.common.batches import in_batches, read_each
from quorate.app.model.search import index_prefix
from quorate.app.state.store import IndexRange, IndexStore
from quorate.app.tasks.dispatch.messages import TaskRow
from quorate.app.tasks.dispatch.windows import RangeRead
from quorate.app.values.terms import encode_part
from quorate.client.keys import prefix_end

__all__ = ["QUEUED_RUNS", "RUNNING_RUNS", "BacklogReader"]

READS_AT_ONCE: Final = 16
QUEUED_RUNS: Final = index_prefix("by_status", 1) + encode_part("queued")
RUNNING_RUNS: Final = index_prefix("by_status", 1) + encode_part("running")
"""The prefix of the index rows of the tasks that are waiting, executing or retrying."""


@final
class BacklogReader:
    """The reads of one worker. Its methods raise the errors of the store."""

    def __init__(self, store: IndexStore) -> None:
        self._store = store

    async def perform(self, reads: Sequence[RangeRead]) -> None:
        """Perform reads, a few at a time, and pass each its rows. After an error, some reads stay unfilled."""
        for batch in in_batches(reads, READS_AT_ONCE):
            for read, rows in zip(batch, await asyncio.gather(*map(self._read, batch)), strict=True):
                read.fill(rows)

    async def _read(self, read: RangeRead) -> list[TaskRow]:
        matches, _ = await self._store.search(IndexRange(read.task, "", read.start, read.end), read.limit, read.reverse)
        return [TaskRow(read.task, match.name, match.key) for match in matches]

    async def count(self, tasks: Iterable[str], prefix: bytes) -> int:
        """Return how many index rows with a prefix these tasks have together."""
        end = prefix_end(prefix)
        counts = await read_each(tasks, lambda task: self._store.count(IndexRange(task, "", prefix, end)))
        return sum(count for count, _ in counts.values())
