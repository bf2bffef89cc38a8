"""A worker that takes many slots reads only those that may have stored work."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate.app.delivery.scheduler import Scheduler
from quorate.app.runtime.tasks import Tasks
from quorate.app.stores.cluster import DUE_PAGE_ROWS, ClusterStore
from quorate.errors import NoQuorum

SLOT_IDS = [("Cart", slot) for slot in range(30)]


@pytest.mark.parametrize("row", ["reminders/Cart/{}/ring/a/{}", "timed/Cart/{}/message/anna/{}"])
@in_event_loop
async def test_slots_beyond_a_full_page_do_not_count_as_empty(row):
    async with quorate.aio.local() as client:
        store = ClusterStore(client)
        await client.put_many({row.format(slot, 0): b"1" for slot in (0, 1, 9, 100)})
        assert {slot for _, slot in await store.slots_without_due(SLOT_IDS)} == set(range(30)) - {0, 1, 9}
        await client.put_many({row.format(12, number): b"1" for number in range(DUE_PAGE_ROWS)})
        assert {slot for _, slot in await store.slots_without_due(SLOT_IDS)} == {10, 11}


@pytest.mark.parametrize(("trouble", "expected"), [("", [7]), ("request", [3, 7]), ("error", [*range(30)])])
@in_event_loop
async def test_scheduler_skips_only_slots_that_are_known_to_be_empty(trouble, expected):
    async def slots_without_due(slot_ids):
        if trouble == "error":
            raise NoQuorum("no leader")
        if trouble == "request":
            scheduler.read(slots[3], None)
        return set(slot_ids) - {("Cart", 7)}

    store = type("Store", (), {"slots_without_due": AsyncMock(side_effect=slots_without_due)})()
    state = SimpleNamespace(take=AsyncMock(), storage=SimpleNamespace(store=store))
    slots = [Mock(slot_id=slot_id, closing=False, state=state) for slot_id in SLOT_IDS]
    scheduler = Scheduler(Mock(tasks=Tasks()), Mock())
    scheduler._read_slot = AsyncMock()
    for owned in slots:
        scheduler.read(owned, None)
    await until(lambda: not scheduler.is_reading)
    assert [call.args[0].slot_id[1] for call in scheduler._read_slot.call_args_list] == expected
    assert store.slots_without_due.call_count == 1
