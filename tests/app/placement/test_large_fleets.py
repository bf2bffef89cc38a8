"""What a change of workers costs the others, and that the shortcuts for large fleets decide nothing differently."""

import asyncio
import sys
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorate.aio
from app.support.event_loop import in_event_loop
from quorate.app.core.records.slots import Declaration, Offer, TaskOffer
from quorate.app.placement import plan, watcher
from quorate.app.placement.plan import Placer, encode_plans, next_plan
from quorate.app.placement.table import CORDONS, DRAINS, WORKERS, Table, Worker
from quorate.app.tasks.roster import counters_of

DECLARATIONS = {name: Declaration("sharded", slots) for name, slots in {"a": 8, "b": 8, "c": 256, "d": 1}.items()}
OFFERS = dict.fromkeys(DECLARATIONS, Offer(task=TaskOffer("default")))


def put(table, key, value=b""):
    table.revision += 1
    table.put(key.encode(), value, None, table.revision, 1)


def join(table, name, offers=OFFERS, **options):
    put(table, WORKERS + name, msgspec.json.encode(Worker(name, "", name, offers=offers, **options)))


def plans_in_its_turn(placer, table):
    now = 1000.0 * table.revision
    placer.decide(table, now)
    return placer.decide(table, now + 500).plans


def store_plans(table):
    for key, value, _ in encode_plans(plans_in_its_turn(Placer("w0", DECLARATIONS, set()), table)):
        put(table, key, value)


def settled(size):
    """Return a table, and the placer of a worker that is not the oldest."""
    table, placer = Table(), Placer("w5", DECLARATIONS, set())
    for number in range(size):
        join(table, f"w{number}")
    store_plans(table)
    placer.decide(table, 0.0)
    return table, placer


def test_younger_worker_computes_no_plan_for_a_join_until_its_turn(monkeypatch):
    table, placer = settled(10)
    monkeypatch.setattr(plan, "_rebalance", rebalance := Mock(wraps=plan._rebalance))
    join(table, "new")
    turn = placer.decide(table, 1.0).wake_at
    assert rebalance.call_count == 0
    assert [write.component for write in placer.decide(table, turn).plans] == ["a", "b", "c"]
    assert rebalance.call_count == 2


@pytest.mark.parametrize("change", [lambda table: join(table, "new"), lambda table: join(table, "w9", leaving=True)])
def test_calls_for_a_change_of_workers_do_not_grow_with_the_fleet(change):
    def count_calls(size):
        table, placer = settled(size)
        events = []
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            change(table)
            counters_of(table)
            placer.decide(table, 1.0)
            store_plans(table)
            placer.decide(table, 1.1)
        finally:
            sys.setprofile(None)
        return events.count("call")

    assert count_calls(100) <= 1.5 * count_calls(10)


CHANGES = {
    "join": join,
    "label": lambda table, name: join(table, name, OFFERS | {"b": Offer(where=("gpu",))}, labels=("gpu",)),
    "lack label": lambda table, name: join(table, name, OFFERS | {"b": Offer(where=("gpu",))}),
    "weigh": lambda table, name: join(table, name, weight=3.0),
    "leave": lambda table, name: join(table, name, leaving=True),
    "die": lambda table, name: table.delete((WORKERS + name).encode()),
    "cordon": lambda table, name: put(table, CORDONS + name),
    "drain": lambda table, name: put(table, DRAINS + name),
    "plan": lambda table, name: store_plans(table),
}


@given(st.lists(st.tuples(st.sampled_from(list(CHANGES)), st.sampled_from(["w1", "w2", "w8", "new"])), max_size=6))
def test_placer_decides_as_if_it_planned_each_component_after_each_change(changes):
    table, placer = settled(9)
    for change, name in changes:
        table.revision += 1
        CHANGES[change](table, name)
        written = {write.component: write.plan for write in plans_in_its_turn(placer, table)}
        staying = [worker for worker in table.workers.values() if not (worker.leaving or worker.name in table.drains)]
        for component, declaration in DECLARATIONS.items():
            candidates = [worker for worker in staying if table.may_host(worker, worker.offers[component])]
            assert table.candidates(component) == candidates
            stored, names = table.plans[component], [worker.name for worker in candidates]
            expected = next_plan(component, declaration.slots, stored, candidates, table.cordons)
            assert written.get(component) == (None if expected is stored else expected)
            assert placer._cached_targets[component].mine == set(plan._planned_slots(stored, expected, names, "w5"))


@in_event_loop
async def test_other_tasks_run_between_the_changes_of_a_long_page(monkeypatch):
    monkeypatch.setattr(watcher, "APPLYING_SECONDS", 0.0)
    async with quorate.aio.local() as client:
        follower, seen = watcher.TableWatcher(client), set()
        await follower._read()
        for name in "abc":
            await client.put(DRAINS + name, b"")
        follower._task = asyncio.create_task(follower._watch())
        while 3 not in seen:
            seen.add(len(follower.table.drains))
            await asyncio.sleep(0)
        await follower.stop()
    assert seen == {0, 1, 2, 3}
