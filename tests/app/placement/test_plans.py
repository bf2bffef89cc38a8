"""Plans: least movement, weights, zones, labels, cordoned nodes and drained workers. Pure functions of the table."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from quorate.app.core.records.slots import Declaration, Offer, claim_key
from quorate.app.placement.plan import CLAIMS_MAX, RELEASES_MAX, TRANSACTIONS_MAX, Placer, next_plan
from quorate.app.placement.table import Table, Worker
from quorate.ring import SlotMap

SLOTS = 64


def workers(count: int, **options: object) -> list[Worker]:
    return [
        msgspec.structs.replace(Worker(f"w{number}", f"127.0.0.1:{number}", f"node-{number}", joined=number), **options)
        for number in range(1, count + 1)
    ]


def table_of(*there: Worker, labels: tuple[str, ...] = ()) -> Table:
    table = Table()
    for worker in there:
        value = msgspec.structs.replace(worker, offers={"Cart": Offer(("add",), labels)}, joined=0)
        table.put(f"live/workers/{worker.name}".encode(), msgspec.json.encode(value), worker.joined, worker.joined, 7)
    return table


@given(st.lists(st.sets(st.integers(0, 7), min_size=1), min_size=1, max_size=6))
def test_each_plan_moves_the_fewest_slots(history: list[set[int]]) -> None:
    every = workers(8)
    plan = None
    for there in history:
        before, plan = plan, next_plan("Cart", SLOTS, plan, [every[number] for number in sorted(there)])
        assert plan is not None
        counts = plan.counts()
        assert sum(counts.values()) == SLOTS
        assert max(counts.values()) <= -(-SLOTS // len(there))
        if before is not None:
            moved = [slot for slot in range(SLOTS) if before.owner(slot) != plan.owner(slot)]
            cap = -(-SLOTS // len(there))
            stay = sum(min(count, cap) for name, count in before.counts().items() if name in counts)
            assert len(moved) == SLOTS - stay


def test_plans_are_the_same_in_every_worker() -> None:
    there = workers(5)
    first = next_plan("Cart", SLOTS, None, there)
    assert first == next_plan("Cart", SLOTS, None, there[::-1])
    assert next_plan("Cart", SLOTS, first, there[1:]) == next_plan("Cart", SLOTS, first, there[:0:-1])
    assert next_plan("Cart", SLOTS, first, there) is first


def test_slots_of_a_failed_zone_are_spread_over_the_others() -> None:
    there = [msgspec.structs.replace(worker, zone=f"z{number % 3}") for number, worker in enumerate(workers(9))]
    plan = next_plan("Cart", 90, None, there)
    assert plan is not None
    after = next_plan("Cart", 90, plan, [worker for worker in there if worker.zone != "z0"])
    assert after is not None
    assert set(after.counts().values()) == {15}


def test_share_of_a_worker_follows_its_weight() -> None:
    light, heavy = workers(2)
    plan = next_plan("Cart", SLOTS, None, [light, msgspec.structs.replace(heavy, weight=3.0)])
    assert plan is not None
    assert plan.counts() == {"w1": 16, "w2": 48}


def test_workers_of_a_cordoned_node_keep_their_slots_and_get_no_more() -> None:
    there = workers(4)
    before = next_plan("Cart", SLOTS, None, there)
    assert before is not None
    after = next_plan("Cart", SLOTS, before, there[:3], {"node-1"})
    assert after is not None
    assert after.slots_of("w1") == before.slots_of("w1")
    assert after.counts() == {"w1": 16, "w2": 24, "w3": 24}
    assert next_plan("Cart", SLOTS, after, there[:3], {"node-1"}) is after
    joined = next_plan("Cart", SLOTS, after, workers(5), {"node-1", "node-5"})
    assert joined is not None
    assert joined.counts() == {"w1": 16, "w2": 16, "w3": 16, "w4": 16}


def test_singletons_are_spread_and_stay_where_they_are() -> None:
    there = workers(4)
    plans = {name: next_plan(name, 1, None, there) for name in map(str, range(40))}
    owners = {name: plan.owner(0) for name, plan in plans.items() if plan is not None}
    assert set(owners.values()) == {"w1", "w2", "w3", "w4"}
    assert all(next_plan(name, 1, plan, workers(5)) is plan for name, plan in plans.items())


def test_labels_restrict_the_workers_of_a_component() -> None:
    with_gpu, without = workers(2)
    table = table_of(msgspec.structs.replace(with_gpu, labels=("gpu", "ssd")), without, labels=("gpu",))
    assert [worker.name for worker in table.candidates("Cart")] == ["w1"]
    table.put(b"live/drains/w1", b"1", 9, 9, 0)
    assert table.candidates("Cart") == []


def test_oldest_worker_plans_at_once_and_the_others_only_if_it_does_not() -> None:
    table = table_of(*workers(3))
    declarations = {"Cart": Declaration("sharded", SLOTS)}
    placers = [Placer(f"w{number}", declarations, set()) for number in (1, 2, 3)]
    assert [bool(placer.decide(table, 0.0).plans) for placer in placers] == [True, False, False]
    assert [bool(placer.decide(table, 0.5).plans) for placer in placers] == [True, True, False]
    assert all(placer.decide(table, 0.8).plans for placer in placers)


def test_plan_waits_a_moment_for_workers_that_are_started_together() -> None:
    table = table_of(*workers(2))
    plan = next_plan("Cart", SLOTS, None, workers(1))
    assert plan is not None
    table.put(b"live/plans/Cart", plan.to_bytes(), 11, 11, 0)
    placer = Placer("w1", {"Cart": Declaration("sharded", SLOTS)}, set())
    assert not placer.decide(table, 0.0).plans
    assert placer.decide(table, 0.2).plans


def test_hand_over_is_bounded_and_claims_wait_for_it() -> None:
    table = table_of(*workers(2))
    first, second = workers(2)
    old = next_plan("Cart", SLOTS, None, [first])
    new = next_plan("Cart", SLOTS, old, [first, second])
    assert new is not None
    for slot in range(SLOTS):
        table.put(claim_key("Cart", slot).encode(), b"w1", 10, 10, 7)
    table.put(b"live/plans/Cart", new.to_bytes(), 11, 11, 0)
    declarations = {"Cart": Declaration("sharded", SLOTS)}
    owner = Placer("w1", declarations, {("Cart", slot) for slot in range(SLOTS)})
    releases = owner.decide(table, 0.0).releases
    assert len(releases) == RELEASES_MAX
    owner.releasing.update(releases)
    assert owner.decide(table, 0.0).releases == []
    heir = Placer("w2", declarations, set())
    assert heir.decide(table, 0.0).claims == []
    table.delete(claim_key("Cart", releases[0][1]).encode())
    assert heir.decide(table, 0.0).claims == [[releases[0]]]


def test_plan_of_one_component_leaves_the_targets_of_others_and_a_large_worker_moves_more(monkeypatch) -> None:
    first, second = workers(2)
    names, table = [f"Part{number}" for number in range(40)], Table()
    for worker in first, second:
        row = msgspec.structs.replace(worker, offers=dict.fromkeys(names, Offer(("add",), ())))
        table.put(f"live/workers/{worker.name}".encode(), msgspec.json.encode(row), worker.joined, worker.joined, 7)
    plan = next_plan("Cart", SLOTS, None, [first, second])
    held = {(name, slot) for name in names for slot in range(SLOTS)}
    for name, slot in held:
        table.put(claim_key(name, slot).encode(), b"w1", 10, 10, 7)
    owner = Placer("w1", dict.fromkeys(names, Declaration("sharded", SLOTS)), held)
    owner.decide(table, 0.0)
    monkeypatch.setattr(owner, "_replace_targets", replace := Mock(wraps=owner._replace_targets))
    for name in names:
        table.put(f"live/plans/{name}".encode(), plan.to_bytes(), 11, 11, 0)
        releases = owner.decide(table, 0.0).releases
    assert [call.args[0] for call in replace.call_args_list] == names
    assert len(releases) == len(held) // 16


def test_slots_that_move_at_a_time_go_to_one_worker() -> None:
    there, names, table = workers(4), ["Cart", "Stock"], Table()
    for worker in there:
        row = msgspec.structs.replace(worker, offers=dict.fromkeys(names, Offer(("add",), ())))
        table.put(f"live/workers/{worker.name}".encode(), msgspec.json.encode(row), worker.joined, worker.joined, 7)
    held = {(name, slot) for name in names for slot in range(SLOTS)}
    for name, slot in held:
        table.put(f"live/plans/{name}".encode(), next_plan(name, SLOTS, None, there).to_bytes(), 11, 11, 0)
        table.put(claim_key(name, slot).encode(), b"w2", 10, 10, 7)
    owner, turns = Placer("w2", dict.fromkeys(names, Declaration("sharded", SLOTS)), held), []
    while releases := owner.decide(table, 0.0).releases:
        turns.append({owner.next_owner(slot_id) for slot_id in releases})
        held.difference_update(releases)
    assert turns == [{"w3"}, {"w3"}, {"w4"}, {"w4"}, {"w1"}, {"w1"}]


def test_slots_are_kept_until_released_ones_are_claimed() -> None:
    first, second = workers(2)
    table = table_of(first, second)
    plan = next_plan("Cart", SLOTS, next_plan("Cart", SLOTS, None, [first]), [first, second])
    assert plan is not None
    table.put(b"live/plans/Cart", plan.to_bytes(), 11, 11, 0)
    moving = plan.slots_of("w2")
    for slot in set(range(SLOTS)) - set(moving[:RELEASES_MAX]):
        table.put(claim_key("Cart", slot).encode(), b"w1", 10, 10, 7)
    held = {("Cart", slot) for slot in range(SLOTS)} - {("Cart", slot) for slot in moving[:RELEASES_MAX]}
    owner = Placer("w1", {"Cart": Declaration("sharded", SLOTS)}, held)
    assert owner.decide(table, 0.0).releases == []
    table.put(claim_key("Cart", moving[0]).encode(), b"w2", 12, 12, 8)
    assert owner.decide(table, 0.0).releases == [("Cart", moving[RELEASES_MAX])]


def test_plan_that_is_not_stored_releases_no_slots() -> None:
    """The worker w3 has just died: w1 owns its slots, and the next plan, which is not stored yet, differs."""
    first, second, dead = workers(3)
    table = table_of(first, second)
    table.put(b"live/plans/Cart", next_plan("Cart", SLOTS, None, [dead]).to_bytes(), 11, 11, 0)  # type: ignore[union-attr]
    held = {("Cart", slot) for slot in range(SLOTS)}
    assert Placer("w1", {"Cart": Declaration("sharded", SLOTS)}, held).decide(table, 0.0).releases == []


def test_500_workers_agree_on_a_plan_and_a_lost_one_moves_its_slots_alone() -> None:
    there = workers(500)
    plan = next_plan("Cart", 1024, None, there)
    assert plan is not None
    after = next_plan("Cart", 1024, plan, there[1:])
    assert after is not None
    moved = [slot for slot in range(1024) if plan.owner(slot) != after.owner(slot)]
    assert moved == plan.slots_of("w1")
    assert max(after.counts().values()) == 3


def before_hand_over(components: int) -> tuple[Table, dict[str, Declaration]]:
    """Return a table in which w1 owns all slots, and whose plans give half of them to w2."""
    names, table = [f"Part{number}" for number in range(components)], Table()
    for worker in workers(2):
        row = msgspec.structs.replace(worker, offers=dict.fromkeys(names, Offer(("add",), ())))
        table.put(f"live/workers/{worker.name}".encode(), msgspec.json.encode(row), worker.joined, worker.joined, 7)
    for name in names:
        table.put(f"live/plans/{name}".encode(), SlotMap(["w1", "w2"], slots=SLOTS).to_bytes(), 11, 11, 0)
        for slot in range(SLOTS):
            table.put(claim_key(name, slot).encode(), b"w1", 10, 10, 7)
    return table, dict.fromkeys(names, Declaration("sharded", SLOTS))


def test_rounds_of_a_hand_over_keep_their_size() -> None:
    table, declarations = before_hand_over(40)
    held = {(name, slot) for name in declarations for slot in range(SLOTS)}
    owner = Placer("w1", declarations, held)
    for expected in [160] * 8, [80] * 16:
        sizes = []
        while releases := owner.decide(table, 0.0).releases:
            sizes.append(len(releases))
            held.difference_update(releases)
        assert sizes == expected
        table.put(b"live/drains/w1", b"1", 12, 12, 0)


def test_waiting_worker_checks_only_components_in_which_it_may_claim(monkeypatch) -> None:
    table, declarations = before_hand_over(40)
    heir = Placer("w2", declarations, set())
    assert heir.decide(table, 0.0).claims == []
    monkeypatch.setattr(heir, "_missing", missing := Mock(wraps=heir._missing))
    table.delete(b"live/claims/Part3/0")
    table.delete(b"live/claims/Part7/63")
    assert heir.decide(table, 0.0).claims == [[("Part7", 63)]]
    assert missing.call_count == 1


@given(st.lists(st.tuples(st.sampled_from(["w1", "w2", "delete", "hold", "release"]), st.integers(62, 63))))
def test_placer_claims_what_a_new_placer_would_claim(steps: list[tuple[str, int]]) -> None:
    (table, declarations), held = before_hand_over(1), set()
    placer = Placer("w2", declarations, held)
    for revision, (step, slot) in enumerate(steps, 20):
        key = claim_key("Part0", slot).encode()
        if step == "hold":
            held.add(("Part0", slot))
        elif step in table.workers:
            table.put(key, step.encode(), revision, revision, 7)
        else:
            table.delete(key)
            if step == "release":
                held.discard(("Part0", slot))
        assert placer.decide(table, 0.0).claims == Placer("w2", declarations, held).decide(table, 0.0).claims


def test_slot_whose_release_the_table_has_missed_is_claimed_again() -> None:
    table, held = table_of(*workers(1)), {("Cart", 0), ("Cart", 1)}
    table.put(b"live/plans/Cart", SlotMap(["w1"], slots=2).to_bytes(), 11, 11, 0)
    table.put(b"live/claims/Cart/0", b"w1", 10, 10, 7)
    placer = Placer("w1", {"Cart": Declaration("sharded", 2)}, held)
    assert placer.decide(table, 0.0).claims == []
    held.remove(("Cart", 1))
    assert placer.decide(table, 0.0).claims == [[("Cart", 1)]]


def test_plan_is_not_written_again_while_its_write_may_be_in_flight() -> None:
    table, placer = table_of(*workers(1)), Placer("w1", {"Cart": Declaration("sharded", SLOTS)}, set())
    assert [len(placer.decide(table, now).plans) for now in (0.0, 0.01, 0.2, 0.4)] == [1, 0, 0, 1]


def test_younger_worker_leaves_planning_to_an_older_one_that_is_at_work() -> None:
    table, placer = table_of(*workers(3)), Placer("w2", {"Cart": Declaration("sharded", SLOTS)}, set())
    placer.decide(table, 0.0)
    table.put(b"live/plans/Cart", SlotMap(["w1", "w2"], slots=SLOTS).to_bytes(), 11, 11, 0)
    assert [len(placer.decide(table, now).plans) for now in (0.2, 0.5, 0.7)] == [0, 0, 1]


def test_components_with_the_same_plan_share_the_next_one() -> None:
    plans = [next_plan("Cart", SLOTS, SlotMap(["w1"], slots=SLOTS, epoch=epoch), workers(2)) for epoch in (1, 1, 5)]
    assert plans[0] is plans[1]
    assert [plan.epoch for plan in plans] == [2, 2, 6]


def test_claims_in_flight_are_bounded_and_a_decision_visits_only_the_next_components(monkeypatch) -> None:
    (table, declarations), held = before_hand_over(160), set()
    table.delete(b"live/workers/w1")
    for name in declarations:
        for slot in range(SLOTS):
            table.delete(claim_key(name, slot).encode())
    placer = Placer("w2", declarations, held)
    monkeypatch.setattr(placer, "_missing", missing := Mock(wraps=placer._missing))
    while claims := placer.decide(table, 0.0).claims:
        placer.claiming.update(*claims)
        assert len(placer.claiming) <= TRANSACTIONS_MAX * CLAIMS_MAX
        assert placer.decide(table, 0.0).claims == []
        for slot_id in placer.claiming:
            table.put(claim_key(*slot_id).encode(), b"w2", 20 + len(held), 20 + len(held), 8)
        held.update(placer.claiming)
        placer.claiming.clear()
    assert len(held) == 160 * SLOTS
    assert missing.call_count == 2 * 160


def test_younger_worker_waits_while_an_older_one_writes_the_plans_of_other_components() -> None:
    table, declarations = before_hand_over(2)
    plan = table.plans["Part0"].to_bytes()
    for name in declarations:
        table.delete(f"live/plans/{name}".encode())
    placer = Placer("w2", declarations, set())
    placer.decide(table, 0.0)
    table.put(b"live/plans/Part0", plan, 12, 12, 0)
    assert [len(placer.decide(table, now).plans) for now in (0.2, 0.4, 0.6)] == [0, 0, 1]


def test_workers_with_the_same_code_share_their_offers() -> None:
    table, _ = before_hand_over(3)
    assert len(offers := list(table.offers())) == 3
    assert len({id(offer) for _, offer in offers}) == 1


def test_paused_components_are_neither_claimed_nor_handed_over_and_hold_up_no_others() -> None:
    declarations = {"Cart": Declaration("sharded", 4096), "mail": Declaration("sharded", 8)}
    table, offers = Table(), dict.fromkeys(declarations, Offer())
    for worker in workers(2, offers=offers):
        table.put(f"live/workers/{worker.name}".encode(), msgspec.json.encode(worker), worker.joined, worker.joined, 7)
    for name, declaration in declarations.items():
        table.put(f"live/plans/{name}".encode(), SlotMap(["w1", "w2"], slots=declaration.slots).to_bytes(), 9, 9, 0)
    daemons, orphans = {"Agent": Declaration("daemon per worker")}, {("Agent", "gone"): True}
    heir = Placer("w2", declarations | daemons, set(), orphans=orphans, is_pausable="mail".__ne__)
    heir.paused_until = 60.0
    during, after = heir.decide(table, 0.0), heir.decide(table, 60.0)
    assert {name for batch in during.claims for name, _ in batch} == {"mail"}
    assert {name for batch in after.claims for name, _ in batch} >= {"Agent", "Cart"}
    assert (during.wake_at, after.wake_at) == (60.0, None)

    held = {(name, slot) for name, declaration in declarations.items() for slot in range(declaration.slots)}
    for slot_id in held:
        table.put(claim_key(*slot_id).encode(), b"w1", 10, 10, 7)
    owner = Placer("w1", declarations, held, is_pausable="mail".__ne__)
    owner.paused_until = 60.0
    assert {name for name, _ in owner.decide(table, 0.0).releases} == {"mail"}
    assert "Cart" in {name for name, _ in owner.decide(table, 60.0).releases}
