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
from quorate.app.tasks.intake.rows import Rows, store_rows, task_of

__all__ = ["store_rows_batched"]

ROWS_MAX: Final = 32
ROW_BYTES_MAX: Final = 1024
"""The most rows in a batch, and the size of the largest row that is batched. Within these limits, a batch fits into one
transaction of any service, so it is stored atomically."""

type _Group = list[tuple[tuple[bytes, bytes], asyncio.Future[None]]]

_by_client: Final[dict[Client, _WriteBatcher]] = {}
"""The batcher of each client that has a call of :func:`store_rows_batched` under way."""


async def store_rows_batched(client: Client, rows: Rows, timeout: float | None) -> None:
    """Like :func:`store_rows`, but batched. ``client`` is in the app's namespace, and belongs to the running loop."""
    writes = _by_client.get(client) or _by_client.setdefault(client, _WriteBatcher(client))
    writes.calls += 1
    try:
        await writes.store(rows, timeout)
    finally:
        writes.calls -= 1
        if not writes.calls:
            del _by_client[client]


@final
class _WriteBatcher:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._row_bytes_max = min(ROW_BYTES_MAX, client.capabilities.value_max // 4 // ROWS_MAX)
        self._rows_max = min(ROWS_MAX, client.capabilities.transaction_operations - 1)
        self.calls = 0
        self._groups: dict[tuple[str, float | None], _Group] = {}
        """The rows of this pass of the event loop, by task and timeout."""
        self._writes: set[asyncio.Task[None]] = set()

    def store(self, rows: Rows, timeout: float | None) -> Awaitable[None]:
        if self.calls == 1 or len(rows) != 1 or len(rows[0][1]) > self._row_bytes_max:
            return self._client._runner.run(store_rows(self._client._core, rows, timeout))
        loop = asyncio.get_running_loop()
        if not self._groups:
            loop.call_soon(self._start_writes)
        stored: asyncio.Future[None] = loop.create_future()
        self._groups.setdefault((task_of(rows[0][0]), timeout), []).append((rows[0], stored))
        return stored

    def _start_writes(self) -> None:
        groups, self._groups = self._groups, {}
        for (_, timeout), group in groups.items():
            for part in in_batches(group, self._rows_max):
                self._writes.add(write := asyncio.ensure_future(self._write(part, timeout)))
                write.add_done_callback(self._writes.discard)

    async def _write(self, group: _Group, timeout: float | None) -> None:
        try:
            await self._client._runner.run(store_rows(self._client._core, [row for row, _ in group], timeout))
            for _, stored in group:
                if not stored.done():
                    stored.set_result(None)
        except Exception as error:
            for _, stored in group:
                if not stored.done():
                    stored.set_exception(copy.copy(error))  # a copy, because each caller adds its task's id
        finally:  # the event loop may be shutting down
            for _, stored in group:
                stored.cancel()
