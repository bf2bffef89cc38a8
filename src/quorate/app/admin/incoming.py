"""The rows of ``enqueue`` in exports and copies. They are in the cluster, whichever store has the app's state.

Processes may enqueue while the app is stopped. So these rows are not part of the checksums that compare two states, and
a copy only adds to those of its target. That is safe to repeat, because each row has a unique name.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

from quorate.aio import Client
from quorate.api import op
from quorate.app.common.batches import in_batches
from quorate.app.placement.table import HAS_INCOMING
from quorate.app.state.store import Row
from quorate.app.tasks.intake.enqueuing import store_with_client
from quorate.app.tasks.intake.listing import open_row_reader
from quorate.app.tasks.intake.rows import INCOMING
from quorate.client.keys import prefix_end
from quorate.recipes.claims import guarded_rows_max

__all__ = ["delete_incoming", "dump_incoming", "is_incoming", "restore_incoming"]

COMPONENT: Final = INCOMING.decode()
"""Stands in for the component of such a row. No component can have this name."""
PAGE_ROWS: Final = 1000
PAGE_BYTES: Final = 4 << 20


def is_incoming(row: Row) -> bool:
    """Return whether a row of an export is a task that has been enqueued, and has no run yet."""
    return row.component == COMPONENT


async def dump_incoming(client: Client) -> AsyncIterator[list[Row]]:
    """Yield the rows in pages. ``client`` is in the app's namespace."""
    reader, start, limit = await open_row_reader(client), INCOMING, 1
    while page := await reader.range(start, prefix_end(INCOMING), limit=limit):
        yield [Row(COMPONENT, row.key.removeprefix(INCOMING), "head", None, b"", row.value) for row in page]
        start = page[-1].key + b"\0"
        limit = min(2 * limit, PAGE_ROWS, 1 + PAGE_BYTES // max(len(row.value) + 1 for row in page))


async def restore_incoming(client: Client, rows: Sequence[Row]) -> int:
    """Store those of the rows that are enqueued tasks, and return their number."""
    if incoming := [(INCOMING + row.key, row.value or b"") for row in rows if is_incoming(row)]:
        await client.put(HAS_INCOMING, b"")
        await store_with_client(client, incoming, None)
    return len(incoming)


async def delete_incoming(client: Client) -> None:
    """Delete the rows, because another cluster has them now."""
    async for rows in dump_incoming(client):
        for batch in in_batches(rows, guarded_rows_max(client.capabilities)):
            await client.transaction().then(*(op.delete(INCOMING + row.key) for row in batch)).commit()
