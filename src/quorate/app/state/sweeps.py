"""Frees the room of what has expired: results, heads that hold nothing else, and the items of cleared maps."""

from __future__ import annotations

from typing import Final

from quorate.app.state.changes import SWEEP_HEAD, Changes
from quorate.app.state.key import KeyState
from quorate.app.state.store import Entry, Kind
from quorate.client.keys import prefix_end

__all__ = ["sweep"]

PAGE_ENTRIES: Final = 100


async def sweep(state: KeyState, kind: Kind, name: bytes) -> float | None:
    """Handle a due entry of the kind "result", "sweep" or "bundle". Returns when it is due again, if at all."""
    if kind == "bundle":
        await state.unbundle()
        return None
    entry, storage = await state.get(kind, name), state.slot.storage
    now = storage.clock.now()
    if entry is None or (entry.due or 0.0) > now:
        return None if entry is None else entry.due
    changes = Changes(Entry(kind, name, None))
    if kind == "sweep" and name == SWEEP_HEAD:
        await state.load()
        head = state.latest
        changes.fields.update(
            results=tuple(result for result in head.results if result.expires > now),
            spilled_until=head.spilled_until if head.spilled_until > now else 0.0,
            has_sweep=False,
        )
    elif kind == "sweep":
        items = await state.scan("item", name, prefix_end(name), min(storage.store.entries_max, PAGE_ENTRIES))
        if items:
            await state.commit(Changes(*(Entry("item", item.name, None) for item in items)))
            return now
    await state.commit(changes)
    return None
