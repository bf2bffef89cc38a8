"""Converts the runs with a journal of version 1, which Quorate 0.3 wrote, and later releases until `finalize`.

Each entry of such a journal has its own row, which version 2 allows too, so the entries stay as they are. What changes:

* The head says that the journal has rows.
* A run that has work to do had the reminder ``RUNNING``. Now its timer is due at ``NEXT_OWNER``.
* An ended run was erased by its timer. Now it has a reminder for its erasure.
"""

from __future__ import annotations

import itertools
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.app.core._core import encode_head
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.runs import JOURNAL, NEXT_OWNER, SCHEMA, TIMER, VERSION, RunRecord, erasure_name
from quorate.app.door.conversion import Conversion, Edit
from quorate.app.state.store import Address, Entry
from quorate.app.transport.waiting import gather_all

__all__ = ["convert_journals"]

RUNNING: Final = b"quorate.running"

_decode_record: Final = msgspec.msgpack.Decoder(RunRecord).decode


async def convert_journals(conversion: Conversion) -> None:
    """Convert the runs of all workflows, also of those that this worker's code does not declare."""

    async def is_old(address: Address) -> bool:
        return _find_old_record((await conversion.store.load(address))[1]) is not None

    async for addresses in conversion.keys(conversion.declarations.keys() - conversion.plain_components):
        await conversion.rewrite(itertools.compress(addresses, await gather_all(map(is_old, addresses))), _convert)


def _find_old_record(data: bytes) -> RunRecord | None:
    try:
        head = decode_head(data)
        record = _decode_record(head.value[0]) if head.value and head.schema == SCHEMA else None
    except msgspec.DecodeError:  # the key is not a run
        return None
    return record if record is not None and record.version == 1 else None


async def _convert(address: Address, data: bytes) -> Edit:
    if (record := _find_old_record(data)) is None:
        return Edit()
    head, entries = decode_head(data), [Entry("reminder", RUNNING, None)]
    if record.ended is None and not record.is_waiting:
        entries.append(Entry("reminder", TIMER, b"", NEXT_OWNER))
    elif record.ended is not None and not record.parents:
        erase_at = record.timer or record.ended  # an erasure that is due too early is postponed
        entries += [Entry("reminder", TIMER, None), Entry("reminder", erasure_name(erase_at), b"", erase_at)]
        record = replace(record, timer=None)
    record = replace(record, version=VERSION, has_results=True)  # version 1 did not note the results of calls
    generations = {**(head.generations or {}), JOURNAL: head.generation(JOURNAL)}
    head = replace(head, value=(msgspec.Raw(msgspec.msgpack.encode(record)),), generations=generations)
    return Edit(encode_head(head), entries)
