"""A worker that takes many slots reads only those that may have stored work soon."""

from __future__ import annotations

import math
import random
import struct
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate.app.delivery.scheduler import EARLY_SECONDS, Scheduler
from quorate.app.model.clock import Clock
from quorate.app.runtime.tasks import Tasks
from quorate.app.stores.cluster import DUE_PAGE_ROWS, ClusterStore
from quorate.errors import NoQuorum

SLOT_IDS = [("Cart", slot) for slot in range(30)]


def timed_row(kind, slot_id, number, due):
    component, slot = slot_id
    if kind == "reminder":
        return f"reminders/{component}/{slot}/ring/a/{number}", str(due).encode()
    return f"timed/{component}/{slot}/message/anna/{number}", struct.pack(">d", due)


@pytest.mark.parametrize("kind", ["reminder", "message"])
@in_event_loop
async def test_slots_with_too_many_rows_are_left_out_and_hide_no_other_component(kind):
    async with quorate.aio.local() as client:
        store = ClusterStore(client)
        await client.put_many(dict(timed_row(kind, ("Cart", slot), 0, 50.0 + slot) for slot in (0, 1, 9, 100)))
        expected = dict.fromkeys(SLOT_IDS, math.inf) | {("Cart", slot): 50.0 + slot for slot in (0, 1, 9)}
        assert await store.first_due(SLOT_IDS) == expected
        await client.put_many(dict(timed_row(kind, ("Cart", 12), number, 7.0) for number in range(DUE_PAGE_ROWS)))
        known = await store.first_due([*SLOT_IDS, ("Stock", 0)])
        assert known == {("Cart", slot): expected["Cart", slot] for slot in (0, 1, 10, 11)} | {("Stock", 0): math.inf}


@pytest.mark.parametrize("seed", range(5))
@in_event_loop
async def test_first_due_agrees_with_a_read_of_each_slot(seed):
    chance = random.Random(seed)
    slot_ids = [(component, slot) for component in ("Cart", "Cart-2", "Cart2") for slot in range(40)]
    kinds = chance.choices(["reminder", "message"], [10, 1], k=600)
    rows = (timed_row(kind, chance.choice(slot_ids), number, chance.random()) for number, kind in enumerate(kinds))
    async with quorate.aio.local() as client:
        await client.put_many(dict(rows))
        store = ClusterStore(client)
        known = await store.first_due(chance.sample(slot_ids, 60))
        assert len(known) > 40
        for slot_id, due in known.items():
            assert due == min([entry.due async for entry in store.due(slot_id, 1.0)], default=math.inf)


@pytest.mark.parametrize(
    ("trouble", "expected"), [("", [7, 8]), ("request", [3, 7, 8]), ("moved", [0, 7, 8]), ("error", [*range(30)])]
)
@in_event_loop
async def test_scheduler_skips_only_slots_that_are_known_to_have_no_work_soon(trouble, expected):
    tomorrow = Clock().now() + 86_400

    async def first_due(slot_ids):
        if trouble == "error":
            raise NoQuorum("no leader")
        if trouble == "request":
            scheduler.read(slots[3], None)
        known = dict.fromkeys(slot_ids, math.inf) | {("Cart", 7): 1.0, ("Cart", 9): tomorrow}
        del known["Cart", 8]
        return known

    take_many = AsyncMock(return_value=set(SLOT_IDS[trouble == "moved" :]))
    store = type("Store", (), {"first_due": AsyncMock(side_effect=first_due), "take_many": take_many, "load": None})()
    state = Mock(storage=SimpleNamespace(store=store))
    slots = [Mock(slot_id=slot_id, closing=False, state=state) for slot_id in SLOT_IDS]
    scheduler = Scheduler(Mock(tasks=Tasks(), runtime=Mock(clock=Clock())), Mock())
    scheduler.register(Mock(entry_kinds=["reminder"]))
    scheduler._read_slot = AsyncMock()
    for owned in slots:
        scheduler.own(owned)
    await until(lambda: not scheduler.is_reading)
    assert [call.args[0].slot_id[1] for call in scheduler._read_slot.call_args_list] == expected
    assert store.first_due.call_count == 1
    if trouble != "error":
        assert scheduler._later_reads.pop() == ((slots[9], None), tomorrow - EARLY_SECONDS)
