"""Keeps the results of idempotent calls, so that a repeated call returns the first result and has no effect.

An ordinary result lives in the head for about a minute. A result for an ``idempotency_key=`` has an entry of its own,
and so has an ordinary one that the head has no room for. ``core/state/results.pxi`` keeps those in the head.
"""

from __future__ import annotations

import time

import msgspec

from quorate.app.core._core import KEPT_SECONDS, OVERHEAD_BYTES, Changes, find_in_head
from quorate.app.core.records.call_id import CallId
from quorate.app.core.records.head import Head, Result
from quorate.app.state.key import KeyState
from quorate.app.state.store import Entry

__all__ = ["find_result", "make_room", "reserve", "result_entry", "spill"]


async def find_result(state: KeyState, call_id: CallId) -> msgspec.Raw | None:
    """Return the result of a call of a loaded key, from its head or its entry, or None if the call has to run."""
    head = state.latest
    result = find_in_head(head, call_id) if call_id.number else None
    if result is None and (not call_id.number or head.spilled_until):
        entry = await state.get("result", _name(call_id))
        if entry is not None and entry.value:
            result = msgspec.msgpack.decode(entry.value, type=Result)
    if result is not None and result.role == "reservation":
        call_id.salt, result = msgspec.msgpack.decode(result.value), None
    if result is not None and result.incarnation < head.incarnation and state.queue:
        await state.slot.storage.read(state.queue[-1].wait())  # report an erasure only when it is durable
    return None if result is None else result.replay(call_id, head.incarnation)


async def reserve(state: KeyState, call_id: CallId) -> None:
    """Store the ``salt`` of a running call for its later attempts. The call's result will replace this entry."""
    await state.load()
    expires = state.slot.storage.clock.now() + max(call_id.expires - time.monotonic(), 0.0) + KEPT_SECONDS
    salt = msgspec.Raw(msgspec.msgpack.encode(call_id.salt))
    reservation = Result(call_id.caller, call_id.number, expires, salt, origin=call_id.origin, role="reservation")
    await state.slot.storage.read(state.commit(Changes(result_entry(reservation))))


def spill(state: KeyState, changes: Changes, result: Result, now: float) -> None:
    """Keep a result in an entry, because it does not fit into the head."""
    head = state.latest
    changes.fields["results"] = tuple(kept for kept in head.results if kept.expires > now)
    changes.fields["spilled_until"] = max(head.spilled_until, result.expires)
    changes.add(result_entry(result))


async def make_room(state: KeyState, value_bytes: int) -> None:
    """Move large results from the head into entries, if a new value would not fit beside them.

    This takes commits of its own, because the results and the value together may be too large for one.
    """
    store = state.slot.storage.store
    names = (state.latest.generations, state.latest.indexed)
    room = store.value_max - value_bytes - OVERHEAD_BYTES - len(msgspec.msgpack.encode(names))
    while room >= 0 and len(msgspec.msgpack.encode(state.latest.results)) > room:
        await state.load()
        head = state.latest
        large = _large(head)[: store.entries_max - 1]
        if not large:
            return
        moved = set(map(id, large))
        changes = Changes(
            *map(result_entry, large),
            results=tuple(_stand_in(result) if id(result) in moved else result for result in head.results),
            spilled_until=max(head.spilled_until, *(result.expires for result in large)),
        )
        await state.slot.storage.read(state.commit(changes))


def _large(head: Head) -> list[Result]:
    return [result for result in head.results if len(result.value) > OVERHEAD_BYTES]


def _stand_in(result: Result) -> Result:
    """Return the placeholder of a moved result in the head: it matches no call, but still refuses late copies."""
    root = result.caller.partition("/")[0]
    return Result(f"{root}/", result.number, result.expires, msgspec.Raw(b"\xc0"), result.lowest)


def result_entry(result: Result) -> Entry:
    """Return the entry that keeps a result."""
    return Entry("result", _name(result), msgspec.msgpack.encode(result), result.expires)


def _name(call_id: CallId | Result) -> bytes:
    return f"{call_id.caller}.{call_id.number}".encode()
