"""Deletes the rows that an erase has hidden.

An erase is one small commit. It removes the value and the contents of the head's results, and raises the key's
incarnation, which hides all other rows:

======================= ============================================ ==========================================
rows                    hidden, because                              deleted by
======================= ============================================ ==========================================
items                   their generation is below the incarnation    :func:`sweep_erased`
results                 their incarnation is lower                   the same; an empty result stays until due
reminders, set aside    ``is_erasing`` is set                        ``KeyState.unbundle``, before any new one
======================= ============================================ ==========================================

Messages and receipts end as they do in any key. ``compaction.py`` removes the head when nothing depends on it.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from quorate.app.core._core import Changes
from quorate.app.core.records.head import ERASED, Result
from quorate.app.core.records.rows import SWEEP_ERASED
from quorate.app.delivery.poison import TRIAL
from quorate.app.state.key import PAGE_ENTRIES, KeyState
from quorate.app.state.store import Entry, Kind
from quorate.client.keys import prefix_end

__all__ = ["erase_result", "sweep_erased"]


async def sweep_erased(state: KeyState) -> bool:
    """Delete the map items and call results from before the key was erased. Return False if this must be repeated."""
    await state.unbundle()
    await state.load()
    incarnation, failures = state.committed.incarnation, state.failures

    def sweep_item(entry: Entry) -> Entry | None:
        return Entry("item", entry.name, None) if int(entry.name.split(b"/")[1]) < incarnation else None

    await _sweep(state, "item", sweep_item)
    await _sweep(state, "result", lambda entry: erase_result(entry, incarnation))
    await state.load()
    if state.failures != failures or state.latest.incarnation != incarnation:
        return False
    await state.submit(Changes(Entry("sweep", SWEEP_ERASED, None)), merge=True).wait()
    return True


def erase_result(entry: Entry, incarnation: int) -> Entry | None:
    """Return the write that erases a call result from before ``incarnation``, or None if no write is needed."""
    if entry.name.startswith(TRIAL):
        return Entry("result", entry.name, None)
    result = msgspec.msgpack.decode(entry.value or b"", type=Result)
    if not ERASED < result.incarnation < incarnation:
        return None
    return Entry("result", entry.name, msgspec.msgpack.encode(result.without_contents()), entry.due)


async def _sweep(state: KeyState, kind: Kind, replace: Callable[[Entry], Entry | None]) -> None:
    start, limit = b"", min(state.slot.storage.store.entries_max, PAGE_ENTRIES)
    while True:
        unsaved, releases = {name for batch in state.queue for name in batch.entries}, state.releases
        page = await state.scan(kind, start, b"\xff", limit)
        await state.load()
        replacements = [replace(entry) for entry in page]
        # A result that has expired may have been deleted meanwhile, and a new call may have taken its name.
        now = state.slot.storage.clock.now()
        expired = {(kind, entry.name) for entry in replacements if entry and entry.due and entry.due <= now}
        if expired and (state.releases != releases or expired & unsaved):
            continue
        if changes := Changes(*filter(None, replacements)):
            changes.may_use_reserve = True
            await state.submit(changes, merge=True).wait()
        if len(page) < limit:
            return
        start = page[-1].name + b"\0"
        if kind == "item" and replacements[-1] is None:  # skip the rest of a map that is in use
            start = prefix_end(b"%b/%b/" % tuple(start.split(b"/")[:2]))
