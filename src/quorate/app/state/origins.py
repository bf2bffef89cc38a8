"""Decides whether a step or a message may be repeated, so that what keeps it from taking effect twice has to stay.

A step can be resumed, and a message retried, long after the results of its calls would expire, and after the runs that
it has started would be erased. So those name their :class:`CallOrigin`, and are removed only once that has succeeded or
is gone. The origin takes no part: the check reads its rows.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.runs import JOURNAL, JournalEntry
from quorate.app.state import short_journal
from quorate.app.state.key import Storage
from quorate.app.state.runs import record_of
from quorate.app.state.store import Address

__all__ = ["may_repeat", "next_look"]

LOOK_SECONDS_MIN: Final = 5.0
LOOK_SECONDS_MAX: Final = 86_400.0


def next_look(since: float, now: float) -> float:
    """Return when to check again on something that has been kept since that time. Each check costs a commit."""
    return now + min(max(2 * (now - since), LOOK_SECONDS_MIN), LOOK_SECONDS_MAX)


async def may_repeat(storage: Storage, origin: CallOrigin) -> bool:
    """Return whether the code of a step or of a message may run again."""
    if (answer := storage.ask_task(origin)) is not None:
        return await answer
    address = storage.locate(Address(origin.component, origin.slot, origin.key))
    if origin.incarnation:
        return await _may_repeat_step(storage, address, origin)
    for kind in "message", "failed", "message":  # an operator's retry may move the row between two reads
        if await storage.read(storage.store.get(address, kind, origin.name.encode())) is not None:
            return True
    return False


async def _may_repeat_step(storage: Storage, address: Address, origin: CallOrigin) -> bool:
    head = decode_head((await storage.read(storage.store.load(address)))[1])
    run = record_of(head)
    if run.incarnation != origin.incarnation or not run.may_go_on:
        return False
    entry = short_journal.unpack(head.journal, run).get(origin.name)
    if JOURNAL in (head.generations or ()) and not (entry and entry.position):
        name = f"{JOURNAL}/{head.generation(JOURNAL)}/{origin.name}".encode()
        if (row := await storage.read(storage.store.get(address, "item", name))) is not None:
            entry = msgspec.msgpack.decode(row.value or b"", type=JournalEntry)
    return entry is None or not entry.position or (entry.error is not None and entry.error.kind != "declared")
