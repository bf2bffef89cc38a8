"""Keeps the results of idempotent calls, so that a repeated call returns the first result and has no effect.

An ordinary result lives in the head for about a minute. A result for an ``idempotency_key=`` has an entry of its own,
and so has an ordinary one that the head has no room for.
"""

from __future__ import annotations

import time
from typing import Final

import msgspec

from quorate.app.model.context import CallId
from quorate.app.state.changes import Changes
from quorate.app.state.head import Head, Result
from quorate.app.state.key import KeyState
from quorate.app.state.store import Entry
from quorate.errors import Unsupported

__all__ = ["find_result", "keep_result", "make_room"]

RESULTS_MAX: Final = 2000
"""The most results in one head."""
KEPT_SECONDS: Final = 60.0
"""How long a result is kept after the last moment at which its call may be repeated, because clocks differ."""
OVERHEAD_BYTES: Final = 128
"""At least the size of a result, or of a head, without its value."""


async def find_result(state: KeyState, call_id: CallId) -> msgspec.Raw | None:
    """Return the result of a call of a loaded key, or None if the call has to run."""
    head = state.latest
    if not call_id.number:
        await state.slot.storage.require("idempotency_key=")
    result = head.find(call_id) if call_id.number else None
    if result is None and (not call_id.number or head.spilled_until):
        entry = await state.get("result", _name(call_id))
        if entry is not None and entry.value:
            result = msgspec.msgpack.decode(entry.value, type=Result)
    return None if result is None else result.replay(call_id, head.incarnation)


async def keep_result(state: KeyState, changes: Changes, call_id: CallId, value: bytes) -> None:
    """Add the result of a call to its changes."""
    head, now = state.latest, state.slot.storage.clock.now()
    expires = now + max(call_id.expires - time.monotonic(), 0.0) + KEPT_SECONDS
    result = Result(
        call_id.caller, call_id.number, expires, msgspec.Raw(value), call_id.lowest, call_id.digest,
        call_id.request_digest, changes.incarnation or head.incarnation,
    )  # fmt: skip
    if call_id.number:
        # A hot key has a result for each waiting call. Of a caller's calls in a row, only the first drops old ones.
        previous = state.waiting_result() if len(value) <= OVERHEAD_BYTES else None
        if previous and previous.caller == result.caller and _fit(state, changes, results := (*head.results, result)):
            changes.fields["results"] = results
            return
        results = head.results_with(result, call_id, now)
        if _fit(state, changes, results) or not await _can_spill(state):
            changes.fields["results"] = results
            if 0 < head.spilled_until < now:
                changes.fields["spilled_until"] = 0.0
            return
        changes.fields["results"] = tuple(kept for kept in head.results if kept.expires > now)
        changes.fields["spilled_until"] = max(head.spilled_until, expires)
    changes.add(_entry(result))


async def make_room(state: KeyState, value_bytes: int) -> None:
    """Move large results from the head into entries, if a new value would not fit beside them.

    This takes commits of its own, because the results and the value together may be too large for one.
    """
    store = state.slot.storage.store
    names = (state.latest.generations, state.latest.indexed)
    room = store.value_max - value_bytes - OVERHEAD_BYTES - len(msgspec.msgpack.encode(names))
    while room >= 0 and len(msgspec.msgpack.encode(state.latest.results)) > room:
        if not (_large(state.latest) and await _can_spill(state)):
            return
        await state.load()
        head = state.latest
        large = _large(head)[: store.entries_max - 1]
        if not large:  # a sweep has dropped them meanwhile
            return
        moved = set(map(id, large))
        changes = Changes(
            *map(_entry, large),
            results=tuple(_stand_in(result) if id(result) in moved else result for result in head.results),
            spilled_until=max(head.spilled_until, *(result.expires for result in large)),
        )
        await state.slot.storage.read(state.commit(changes))


def _large(head: Head) -> list[Result]:
    return [result for result in head.results if len(result.value) > OVERHEAD_BYTES]


def _stand_in(result: Result) -> Result:
    """Return what stays in the head of a moved result: it matches no call, but still refuses late copies."""
    root = result.caller.partition("/")[0]
    return Result(f"{root}/", result.number, result.expires, msgspec.Raw(b"\xc0"), result.lowest)


def _entry(result: Result) -> Entry:
    return Entry("result", _name(result), msgspec.msgpack.encode(result), result.expires)


def _fit(state: KeyState, changes: Changes, results: tuple[Result, ...]) -> bool:
    if len(results) > RESULTS_MAX:
        return False
    value = changes.fields.get("value", state.latest.value)
    room = state.slot.storage.store.value_max - (len(value[0]) if value else 0)
    if room < 0 or state.size + len(results[-1].value) + 2 * OVERHEAD_BYTES <= room:
        return True  # a value that is too large by itself is for the store to judge
    rest = (results, state.latest.generations, changes.generations, state.latest.indexed)
    return len(msgspec.msgpack.encode(rest)) + OVERHEAD_BYTES <= room


async def _can_spill(state: KeyState) -> bool:
    try:
        await state.slot.storage.require("keeping this many results")
    except Unsupported:  # an older worker looks for results only in the head
        return False
    return True


def _name(call_id: CallId | Result) -> bytes:
    return f"{call_id.caller}.{call_id.number}".encode()
