"""Batches concurrent calls of ``aenqueue`` into one transaction, which is much cheaper than one for each row.

Only the calls of one pass of the event loop are batched, and only while another write is under way. So no call waits
for an earlier write, and a lone call is not delayed at all.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable
from typing import Final, final

from quorate.aio import Client
from quorate.app.common.batches import in_batches
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.intake.writing import Rows, store_in_worker, store_rows
from quorate.app.tasks.row import TaskRow
from quorate.errors import Indeterminate, QuorateError

__all__ = ["store_rows_batched"]

ROWS_MAX: Final = 32
INPUT_BYTES_MAX: Final = 1024
"""The most rows in a batch, and the size of the largest input that is batched."""

type _Group = dict[str, tuple[TaskRow, asyncio.Future[Rows]]]
"""Rows of one task by their ids, each with the future for which its caller waits."""

_by_target: Final[dict[Client | RowEditor, _WriteBatcher]] = {}
"""The batcher of each client or editor that has a call of :func:`store_rows_batched` under way."""


async def store_rows_batched(client: Client, editor: RowEditor | None, rows: Rows, timeout: float | None) -> Rows:
    """Like :func:`store_rows`, but batched. ``client``, and a worker's ``editor``, belong to the running loop."""
    target = editor or client
    writes = _by_target.get(target) or _by_target.setdefault(target, _WriteBatcher(client, editor))
    writes.calls += 1
    try:
        return await writes.store(rows, timeout)
    finally:
        writes.calls -= 1
        if not writes.calls:
            del _by_target[target]


@final
class _WriteBatcher:
    def __init__(self, client: Client, editor: RowEditor | None) -> None:
        self._client, self._editor = client, editor
        self.calls = 0
        self._groups: dict[tuple[str, float | None], _Group] = {}
        """The rows of this pass of the event loop, by task and timeout."""
        self._writes: set[asyncio.Task[None]] = set()

    def store(self, rows: Rows, timeout: float | None) -> Awaitable[Rows]:
        if self.calls == 1 or len(rows) != 1 or len(rows[0].input) > INPUT_BYTES_MAX:
            return self._store_now(rows, timeout)
        loop, [row] = asyncio.get_running_loop(), rows
        if not self._groups:
            loop.call_soon(self._start_writes)
        if row.id in (group := self._groups.setdefault((row.task, timeout), {})):
            return self._store_now(rows, timeout)
        stored: asyncio.Future[Rows] = loop.create_future()
        group[row.id] = row, stored
        return stored

    def _store_now(self, rows: Rows, timeout: float | None) -> Awaitable[Rows]:
        if self._editor is not None:
            return store_in_worker(self._editor, rows)
        return self._client._runner.run(store_rows(self._client._core, rows, timeout))

    def _start_writes(self) -> None:
        groups, self._groups = self._groups, {}
        for (_, timeout), group in groups.items():
            for part in in_batches(list(group.values()), ROWS_MAX):
                self._writes.add(write := asyncio.ensure_future(self._write(part, timeout)))
                write.add_done_callback(self._writes.discard)

    async def _write(self, batch: list[tuple[TaskRow, asyncio.Future[Rows]]], timeout: float | None) -> None:
        try:
            rivals = await self._store_now([row for row, _ in batch], timeout)
            for _, stored in batch:
                if not stored.done():
                    stored.set_result(rivals)
        except Exception as error:
            # Some services need more than one transaction for a batch.
            stored_count = getattr(error, "stored", None) or 0
            for position, (row, stored) in enumerate(batch):
                if not stored.done():
                    if position < stored_count and row.has_random_id:
                        stored.set_result(())
                    else:
                        stored.set_exception(_own_error(error, may_be_stored=position < stored_count))
        finally:  # the event loop may be shutting down
            for _, stored in batch:
                stored.cancel()


def _own_error(error: Exception, *, may_be_stored: bool) -> Exception:
    """Return a shared write's error for one of its callers, each of which adds its task's id."""
    if may_be_stored and not isinstance(error, Indeterminate):
        return Indeterminate(f"a write of several tasks has ended halfway: {error}")
    own = copy.copy(error)
    if isinstance(own, QuorateError):
        own.stored = 0
    return own
