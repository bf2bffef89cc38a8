"""Hand-overs that arrive together share their transactions, and a slow commit does not cause many more."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest

from app.support.event_loop import in_event_loop
from quorate.app.core.records.slots import Declaration, Offer
from quorate.app.placement import take_overs
from quorate.app.placement.plan import Placer
from quorate.app.placement.table import WORKERS, Table, Worker


@pytest.mark.parametrize(("service", "sizes"), [("postgresql", [1, 99]), ("quorate", [1] * 100)])
@in_event_loop
async def test_each_hand_over_is_answered_after_its_group(service, sizes):
    async def replace(epochs):
        await asyncio.sleep(0)
        groups.append(epochs)

    async def take_over(slot):
        await shared({("Item", slot): slot})
        assert [group["Item", slot] for group in groups if ("Item", slot) in group] == [slot]

    groups, shared = [], take_overs.share_transactions(replace, Mock(service=service))
    for _ in range(2):
        groups.clear()
        await asyncio.gather(*map(take_over, range(100)))
        assert list(map(len, groups)) == sizes


@in_event_loop
async def test_group_that_never_ends_does_not_block_the_next(monkeypatch):
    async def replace(epochs):
        if ("Stuck", 0) in epochs:
            await is_replaced.wait()
        is_replaced.set()

    monkeypatch.setattr(take_overs, "WAIT_SECONDS", 0.001)
    is_replaced, shared = asyncio.Event(), take_overs.share_transactions(replace, Mock(service="consul"))
    await asyncio.gather(shared({("Stuck", 0): 1}), shared({("Item", 0): 1}))
    assert is_replaced.is_set()


@pytest.mark.parametrize(("size", "writers"), [(16, 14), (100, 3)])
def test_few_workers_of_a_large_fleet_repeat_a_plan_whose_commit_takes_four_seconds(size, writers):
    table = Table()
    for number in range(1, size + 1):
        worker = Worker(f"w{number}", "", "", offers={"Item": Offer()})
        table.put((WORKERS + worker.name).encode(), msgspec.json.encode(worker), number, number, 1)
    placers = [Placer(name, {"Item": Declaration("sharded", 8)}, set()) for name in table.workers]
    assert sum(any(placer.decide(table, now).plans for now in (0.0, 4.0)) for placer in placers) == writers
