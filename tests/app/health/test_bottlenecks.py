"""The status names a saturated relay or set of owners, but only if more workers would not help."""

import asyncio
import subprocess
import sys
from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.app.admin.bottlenecks import find_bottlenecks
from quorate.app.core.records.slots import Declaration, Offer, claim_key
from quorate.app.health import utilization
from quorate.app.health.status import QueueLoad, Report, StageLoad
from quorate.app.placement.table import WORKERS, Table, Worker
from quorate.app.stats.traffic import RecentCalls
from quorate.testing import ProcessCluster


def find(saturated, *, others=0.1, **counts):
    table, offers = Table(), dict.fromkeys(["mail", "rare"], Offer())
    for name in "abcdefghij":
        table.put((WORKERS + name).encode(), msgspec.json.encode(Worker(name, "", "", offers=offers)), 1, 1, 1)
    relay, *owners = list(table.workers)[:3]
    for component, names in {"outbox:shop": [relay], "mail": owners, "rare": owners}.items():
        table.declarations[component] = Declaration("sharded", len(names))
        for slot, name in enumerate(names):
            table.put(claim_key(component, slot).encode(), name.encode(), 1, 1, 1)
    busy = {"relay": [relay], "slots": owners, "one owner": owners[:1]}[saturated]
    reports = {name: Report(utilization=0.95 if name in busy else others) for name in table.workers}
    for name in owners:
        reports[name].calls = {"mail": RecentCalls(9000), "rare": RecentCalls(3)}
    load = StageLoad(Counter(counts), 1.0)
    queue = QueueLoad("default", load, {"mail": load}, 300.0, 10, False, (), "")
    return find_bottlenecks(table, reports, [queue])


@pytest.mark.parametrize(("kind", "advice"), [("relay", "use enqueue()"), ("slots", "--slots mail=40`")])
def test_saturated_part_is_named_only_beside_workers_that_have_time(kind, advice):
    [bottleneck] = find(kind, incoming=5000, waiting=5000)
    assert (bottleneck.kind, advice in bottleneck.text) == (kind, True)
    assert find(kind, others=0.7, incoming=5000, waiting=5000) == []
    assert find(kind, others=None, incoming=5000, waiting=5000) == []  # workers of an earlier release


def test_worker_that_is_busy_for_another_reason_is_no_bottleneck():
    assert find("relay", incoming=3, waiting=5000) == []
    assert find("one owner") == []


def test_utilization_covers_the_last_seconds(monkeypatch):
    clocks = SimpleNamespace(now=0.0, busy=0.0, monotonic=lambda: clocks.now)
    monkeypatch.setattr(utilization, "time", clocks)
    monkeypatch.setattr(utilization, "_busy_seconds", lambda: clocks.busy)
    meter, shares = utilization.Utilization(), []
    for clocks.now, clocks.busy in (0.5, 0.5), (4, 1), (10, 7), (16, 7):
        shares.append(meter.measure())
    assert shares == [None, 0.25, 1.0, 0.0]


@in_event_loop
async def test_status_command_names_a_component_with_too_few_slots(monkeypatch):
    app = q.App("shop")

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        async def add(self) -> None: ...

    with ProcessCluster(1) as cluster:
        async with app.run(cluster.url, ttl=60) as first, app.run(cluster.url, ttl=60) as second:
            await Cart.at("anna", timeout=60).add()
            for worker in first, second:  # they share one event loop, so their real figures are equal
                share = 0.9 if worker.host.owned else 0.1
                monkeypatch.setattr(worker.monitor._utilization, "measure", lambda share=share: share)
            command = [sys.executable, "-m", "quorate", "app", "status", "shop", f"--url={cluster.url}"]
            result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert "bottleneck: Cart has slots for only 1 of 2 workers" in result.stdout
    assert result.returncode == 0
