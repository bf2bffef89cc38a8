"""Removes the fields of a head that are no longer needed, and deletes the head if nothing remains."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote

from quorate.app.core._core import Changes
from quorate.app.core.records.head import Head
from quorate.app.core.records.rows import SWEEP_HEAD
from quorate.app.delivery.receipts import SWEEP_RECEIPT
from quorate.app.state.key import KeyState
from quorate.app.state.store import Kind
from quorate.client.keys import prefix_end

__all__ = ["ANY_MAP", "compact", "may_be_compactable"]

ANY_MAP: Final = ""
"""A placeholder in a head for the maps that were never cleared, because a key with items needs a head to be listed."""


def may_be_compactable(head: Head, now: float) -> bool:
    """Return whether :func:`compact` may find something to remove."""
    if head.journal:  # it would be one more commit for each run, whose retention removes it all
        return False
    has_expired = 0 < head.spilled_until <= now or any(result.expires <= now for result in head.results)
    return has_expired or bool(head.generations) or not head.value


async def compact(state: KeyState) -> bool:
    """Compact the head of a key. Returns False if the key was in use, so that nothing was changed."""
    await state.load()
    head, submits, now = state.latest, state.submits, state.slot.storage.clock.now()
    if state.queue or head.has_bundle:
        return False
    fields: dict[str, Any] = {
        "results": tuple(result for result in head.results if result.expires > now),
        "spilled_until": head.spilled_until if head.spilled_until > now else 0.0,
        "generations": await _maps_in_use(state, head),
    }
    if not (head.value or fields["generations"]):
        fields["written_by"] = 0.0
        if head.sent and not head.unsent and not await _has(state, "failed"):
            fields.update(sent=0, series=0)
        is_needed = fields["results"] or fields.get("sent", head.sent)
        if head.incarnation and not is_needed and not await _hides_rows(state):
            fields["incarnation"] = 0
    if not state.is_loaded or state.submits != submits or state.transaction is not None:
        return False
    if changes := Changes(**{name: value for name, value in fields.items() if value != getattr(head, name)}):
        changes.may_use_reserve = True
        await state.submit(changes, merge=True).wait()
    return True


async def _maps_in_use(state: KeyState, head: Head) -> dict[str, int] | None:
    """Return the generations of the maps that have items, or a sweep that would delete new ones."""
    if not head.generations:
        return None
    in_use = {}
    for name, generation in head.generations.items():
        prefix = quote(name, safe="").encode() + b"/"
        if await _has(state, "item", prefix) or await _has(state, "sweep", prefix):
            in_use[name] = generation
    return in_use or ({ANY_MAP: head.incarnation} if await _has(state, "item") else None)


async def _hides_rows(state: KeyState) -> bool:
    """Return whether a row or a sweep remains that only the incarnation distinguishes from those of a new key."""
    for start, end in ((b"", SWEEP_RECEIPT), (prefix_end(SWEEP_RECEIPT), b"\xff")):
        if any(entry.name != SWEEP_HEAD for entry in await state.scan("sweep", start, end, 2)):
            return True
    return await _has(state, "result")


async def _has(state: KeyState, kind: Kind, prefix: bytes = b"") -> bool:
    return bool(await state.scan(kind, prefix, prefix_end(prefix) if prefix else b"\xff", 1))
