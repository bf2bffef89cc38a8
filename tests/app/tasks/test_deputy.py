"""The deputy starts enqueued tasks while the worker of the relay does not answer."""

import asyncio
import contextlib

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_enqueue import count_rows, names
from app.tasks.test_queues import Shop
from app.tasks.test_row_starts import worker_of_relay
from quorate.app.calling.caller import Caller
from quorate.app.placement.clock_offsets import owner_of
from quorate.app.tasks.intake import turns
from quorate.app.tasks.intake.relay import IncomingRelay
from quorate.app.workflows.journal import retention
from quorate.testing import run_app


@contextlib.asynccontextmanager
async def stalled_relay(shop, monkeypatch):
    """Stall the relay. Yield a function that selects the ids of a task whose runs the other worker owns."""
    is_back, ping, relay_rows = asyncio.Event(), Caller.ping, IncomingRelay._relay

    async def ping_late(self, name, seconds):
        if name == stalled.name:
            await is_back.wait()
        return await ping(self, name, seconds)

    async def relay_late(self, rows):
        await is_back.wait()
        await relay_rows(self, rows)

    def owned_elsewhere(task, ids):
        return [id for id in ids if owner_of(stalled.watcher.table, task, id.encode()) != stalled.name]

    async with run_app(shop.app, workers=2) as rig:
        await shop.work.aenqueue("first")
        await rig.settle()
        shop.begun.clear()
        stalled = worker_of_relay(rig)
        monkeypatch.setattr(Caller, "ping", ping_late)
        monkeypatch.setattr(IncomingRelay, "_relay", relay_late)
        try:
            yield owned_elsewhere
        finally:
            is_back.set()
        await rig.settle()
        assert await count_rows(rig.client) == 0


@in_event_loop
async def test_rows_that_the_deputy_has_started_hide_no_others(monkeypatch):
    shop, ids = Shop(), names(40)
    monkeypatch.setattr(turns, "PAGE_ROWS", 4)
    async with stalled_relay(shop, monkeypatch) as owned_elsewhere:
        for number, id in enumerate(ids):
            await shop.work.at(id, priority=number % 2, group=str(number % 3)).aenqueue(id)
        await until(lambda: sorted(shop.begun), owned_elsewhere("work", ids))
    assert sorted(shop.begun) == ids


@in_event_loop
async def test_task_without_retention_begins_after_the_last_enqueue_of_its_id(monkeypatch):
    shop = Shop(retention=0)
    monkeypatch.setattr(retention, "ROW_PAUSES_SECONDS", ())  # a real stall outlasts them
    async with stalled_relay(shop, monkeypatch) as owned_elsewhere:
        id = owned_elsewhere("work", names(40))[0]
        await shop.work.at(id).aenqueue("refresh")
        for later in owned_elsewhere("other", names(40))[:2]:  # after these, the deputy has passed the first row
            await shop.other.at(later).aenqueue(later)
            await until(lambda later=later: later in shop.begun)
        shop.begun.clear()
        await shop.work.at(id).aenqueue("refresh")
    assert "refresh" in shop.begun
