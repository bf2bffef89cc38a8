"""The table follows the claims in the store, with little work for each."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from quorate.api import op
from quorate.api.watch import WatchedHistory
from quorate.app.core.records.slots import Claim, claim_key
from quorate.app.placement.table import WORKERS, Table, Worker
from quorate.app.placement.watcher import TableWatcher


def test_only_equal_claims_share_an_object() -> None:
    table = Table()
    claims = {0: Claim("a", 1, 5), 1: Claim("a", 1, 5), 2: Claim("b", 1, 5), 3: Claim("b", 2, 5), 4: Claim("b", 2, 6)}
    expected = {"Cart": claims, "Stock": claims, "Metrics": dict.fromkeys(["1", "rack/1", "rack/2"], claims[0])}
    for component, slots in expected.items():
        for slot, claim in slots.items():
            table.put(claim_key(component, slot).encode(), claim.worker.encode(), claim.epoch, 9, claim.session)
    assert table.claims == expected
    assert table.claim("Cart", 0) is table.claim("Cart", 1)


@in_event_loop
async def test_listeners_see_each_revision_whole_and_no_event_is_copied(monkeypatch) -> None:
    monkeypatch.setattr(WatchedHistory, "take", Mock(side_effect=AssertionError))
    async with quorate.aio.local() as root:
        client, sizes = root.namespace("shop/"), []
        watcher = TableWatcher(client)
        await watcher.start()
        watcher.listen(lambda: sizes.append(len(watcher.table.claims["Cart"])))
        keys = [*(claim_key("Cart", slot) for slot in range(100)), "live/claims/Cart/unreadable"]
        await client.transaction().then(*(op.put(key, b"w1") for key in keys)).commit()
        deleted = await client.transaction().then(*map(op.delete, keys[40:])).commit()
        await until(lambda: watcher.table.revision == deleted.revision)
        assert sizes == [100, 40]
        await watcher.stop()


def test_workers_that_have_left_leave_nothing_in_the_table() -> None:
    table = Table()
    for revision in range(1, 20):
        name = f"pod-{revision}"
        rows = {WORKERS + name: msgspec.json.encode(Worker(name, "127.0.0.1:1", name))}
        rows |= dict.fromkeys([claim_key("Cart", 0), claim_key("Metrics", name)], name.encode())
        for key, value in rows.items():
            table.put(key.encode(), value, revision, revision, revision)
        for key in rows:
            table.delete(key.encode())
    assert (table.vacated, table.claims_made) == ({"Cart": {0}, "Metrics": set()}, {})
