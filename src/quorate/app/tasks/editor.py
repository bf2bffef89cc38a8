"""Reads, inserts and changes rows for the parts of one process. Concurrent requests share a commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, final

from quorate.app.stores.batcher import Batcher
from quorate.app.tasks.row import RowKey, TaskRow
from quorate.app.tasks.stores.interface import Change, InsertFence, StoredRow, TaskStore

__all__ = ["RowEditor", "RowListener"]

type RowListener = Callable[[TaskRow | None, TaskRow], None]
"""Takes the old row, or None for an insertion, and the new row."""


@final
class RowEditor:
    """The way of one process to an app's rows. All methods raise the errors of the store."""

    def __init__(self, store: TaskStore) -> None:
        self.store: Final = store
        self.listeners: Final[list[RowListener]] = []
        """Called for each row that this process has written, apart from claims and erasures."""
        self._reads = Batcher(store.get)

    async def close(self) -> None:
        """End the reads that are under way."""
        await self._reads.close()

    async def get(self, key: RowKey) -> StoredRow | None:
        """Return a row. The read begins after this call, so it is never stale."""
        return await self._reads.submit(key)

    async def insert(
        self, rows: Sequence[TaskRow], *, may_use_reserve: bool = False, fence: InsertFence | None = None
    ) -> list[bool]:
        """See :meth:`TaskStore.insert`."""
        are_new = await self.store.insert(rows, may_use_reserve=may_use_reserve, fence=fence)
        for row, is_new in zip(rows, are_new, strict=True):
            if is_new:
                self.announce(None, row)
        return are_new

    async def update(self, key: RowKey, decide: Callable[[TaskRow], TaskRow | None]) -> TaskRow | None:
        """Replace a row by what ``decide`` returns for it, or erase it for None. Return the row that is stored then.

        ``decide`` is called again if another process was faster. It returns its argument to change nothing, and is not
        called if the row does not exist.
        """
        while (stored := await self.get(key)) is not None:
            new = decide(stored.row)
            if new is stored.row or (await self.apply([Change(stored, new)]))[0]:
                return new
        return None

    async def apply(self, changes: Sequence[Change]) -> list[bool]:
        """Make changes, and return for each whether its row was still as it had been read."""
        revisions = (await self.store.exchange(changes)).revisions
        for (old, new), revision in zip(changes, revisions, strict=True):
            if revision is not None and new is not None:
                self.announce(old.row, new)
        return [revision is not None for revision in revisions]

    def announce(self, old: TaskRow | None, new: TaskRow) -> None:
        """Tell the listeners of a row that this process has stored."""
        for listener in self.listeners:
            listener(old, new)
