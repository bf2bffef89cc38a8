"""What the coordination page shows of one set of partitions: its members, and a page of its owners."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from quorate.aio import Client
from quorate.app.admin.state import Document
from quorate.recipes.partitioning.inspection import partitions_status
from quorate.recipes.partitioning.table import Table

__all__ = ["read_partitions"]

PAGE_PARTITIONS: Final = 64


async def read_partitions(client: Client, name: bytes, first: int) -> Document:
    """Return the ``members`` of a set, and the ``rows`` of its partitions from the number ``first``."""
    core = client._core
    status = await client._runner.run(partitions_status(core, name, core.timeout))
    if status is None:
        return {"rows": [], "next": None, "error": "This name is not a set of partitions."}
    count, end = len(status.partitions), first + PAGE_PARTITIONS
    rows, table = status.partitions[first:end], Table(core, name, count)
    # The checkpoints of a whole set may have hundreds of megabytes, so only those of this page are read.
    keys = [table.checkpoint_key(row.number).removeprefix(core.prefix) for row in rows]
    stored = await asyncio.gather(*map(client.get, keys))
    checkpoints = {row.number: key.value for row, key in zip(rows, stored, strict=True) if key is not None}
    return {
        "rows": rows, "next": end if end < count else None, "count": count, "members": status.members,
        "shares": Counter(partition.owner for partition in status.partitions), "checkpoints": checkpoints,
    }  # fmt: skip
