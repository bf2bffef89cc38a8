"""What the coordination page shows of a replicated object. It needs only the stored keys, and not the user's class."""

from __future__ import annotations

import struct
from typing import Final

from quorate.aio import Client
from quorate.app.admin.state import Document
from quorate.client.keys import prefix_end
from quorate.console.display import size
from quorate.replicated import records
from quorate.store import KeyValue

__all__ = ["describe_object"]

PAGE_ENTRIES: Final = 256
READ_BYTES_MAX: Final = 4 << 20
"""Only the entries say how many commands they have. Of a longer log, the page shows lower bounds."""


async def describe_object(client: Client, home: bytes) -> Document:
    """Return the figures of the object whose keys begin with ``home``, by their labels."""
    # In the order of Storage.read_log(), so that the snapshot covers every entry that is trimmed meanwhile.
    tail = await client.get(home + records.TAIL)
    rows = await _read_log(client, home + records.LOG)
    stored, identity = await client.get(home + records.SNAPSHOT), await client.get(home + records.OBJECT)
    if identity is None:
        return {}
    try:
        if records.from_json(records.Identity, identity.value).format != records.FORMAT:
            return {"format": "newer than this console"}
        snapshot = records.Snapshot(identity.create_revision)
        if stored is not None:
            snapshot = records.from_json(records.Snapshot, stored.value)
        log = [row.value for row in rows if tail and snapshot.revision < row.mod_revision <= tail.mod_revision]
        return _figures(snapshot, log, max(tail.version - snapshot.entries, 0) if tail else 0)
    except ValueError, TypeError, AttributeError, struct.error:
        return {"keys": "changed by another program"}


async def _read_log(client: Client, prefix: bytes) -> list[KeyValue]:
    rows: list[KeyValue] = []
    start, left = prefix, READ_BYTES_MAX
    while left > 0 and (page := await client.range(start, prefix_end(prefix), limit=min(len(rows) + 4, PAGE_ENTRIES))):
        rows += page
        start = page[-1].key + b"\0"
        left -= sum(len(row.value) + records.ENTRY_OVERHEAD for row in page)
    return rows


def _figures(snapshot: records.Snapshot, log: list[bytes], entries: int) -> Document:
    index, version = snapshot.index, snapshot.version
    for content in map(records.decode_entry, log):
        if isinstance(content, records.Upgrade):
            version = max(version, content.version)
        else:
            index += len(content)
    bound = "≥ " if len(log) < entries else ""
    return {
        "index": f"{bound}{index:,}",
        "version": f"{bound}{version}",
        "log": f"{entries:,} {'entry' if entries == 1 else 'entries'}, {bound}{size(sum(map(len, log)))}",
        "snapshot": f"{size(snapshot.size)} at {snapshot.index:,}" if snapshot.checksum else "none",
    }
