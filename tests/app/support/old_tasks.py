"""Writes tasks as earlier releases stored them. The archives in tests/releases have what those really wrote."""

import time

import msgspec

from quorate.app.core._core import encode_head, slot_of
from quorate.app.core.records.head import Head
from quorate.app.core.records.runs import END, INPUT, SCHEMA, JournalEntry, erasure_name
from quorate.app.core.records.slots import Declaration
from quorate.app.door.enqueued import OLD_GUARD
from quorate.app.door.incoming import IncomingRow
from quorate.app.door.task_records import OldTaskRecord
from quorate.app.placement.table import component_key
from quorate.app.state.store import Row
from quorate.app.stores.binding import RECORD, StoreRecord, open_store
from quorate.app.stores.cluster import ClusterRows
from quorate.app.workflows.journal.records import StartOptions

SLOTS = 8
SHARDED = Declaration("sharded", SLOTS)
encode = msgspec.msgpack.encode


def timed(component, key, kind, name, value=b"", due=0.0):
    return Row(component, key.encode(), kind, slot_of(key.encode(), SLOTS), name, value, due)


def old_run(task, id, input, *, step=None, end=None, items=None, **fields):
    """Return the rows of a run. It waits in the backlog, unless it has an `end` or `fields` say otherwise."""
    now, key = time.time(), id.encode()
    state = {"stage": "waiting", "ticket": time.time_ns(), "due": now - 60, "is_waiting": True}
    state = {"status": "running", **state} if end is None else {"status": "completed", "ended": now}
    record = OldTaskRecord(f"of {id}", version=2, started=now - 60, digest=b"", epoch=1, format=7, **state | fields)
    entries = {f"{task}#1": step, END: end, INPUT: JournalEntry("input", INPUT, now, value=input)}
    journal = tuple(msgspec.Raw(encode(item)) for item in entries.items() if item[1] is not None)
    index = b"by_status/%b\0" % record.status.encode()
    generations = {name.partition("/")[0]: 0 for name in items} if items else None
    head = Head(SCHEMA, (msgspec.Raw(encode(record)),), generations=generations, indexed=(index,), journal=journal)
    rows = [Row(task, key, "head", None, b"", encode_head(head)), Row(task, key, "index", None, index, b"")]
    rows += [Row(task, key, "item", None, name.encode(), encode(value)) for name, value in (items or {}).items()]
    if end is not None:
        return [*rows, timed(task, id, "reminder", erasure_name(now + 3600), due=now + 3600)]
    return [*rows, Row(task, key, "index", None, b"queue/w%016x" % record.ticket, b"")]


def old_start(input, **options):
    """Return the arguments of `start_with`."""
    return encode((msgspec.Raw(input), StartOptions(since=time.time(), **options)))


async def enqueue_as_old_caller(client, task, name, id, input):
    await client.put(OLD_GUARD, b"")
    await client.put(f"incoming/{task}/p3b9aca00/{name}", encode(IncomingRow(1, id, old_start(input), None, b"")))


async def store_old_app(client, app, store, declarations, pages):
    """Let `client`, which is in the namespace of the app, have an app that 0.10.0 has left."""
    async with open_store(client, app, store, has_run=False, declarations=declarations) as binding:
        rows = ClusterRows(client, {}) if binding.catalog is None else binding.store
        for page in pages:
            await rows.restore(page)
    for name, declaration in declarations.items():
        await client.put(component_key(name), msgspec.json.encode(declaration))
    await client.put(RECORD, msgspec.json.encode(msgspec.structs.replace(await StoreRecord.read(client), version=1)))
    await client.put("live/receipts", b"")
    await client.put("secret", bytes(32))
