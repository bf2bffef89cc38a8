"""The laws of partitions in simulated time, and planted bugs that show that the judge notices their breach."""

from __future__ import annotations

import itertools
import logging
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.recipes.partitioning import incarnation, table, tenure
from quorate.recipes.partitioning.plan import Plan, Seat, Seating, next_plan
from quorate.ring.slot_plan import even_owners
from quorate.store import commands
from recipes.partition_world import LEASE, LawBroken, simulate, simulated_world


@pytest.fixture(autouse=True)
def _without_logs() -> Iterator[None]:
    """Formatting the failures of functions would take most of the time."""
    logging.disable(logging.ERROR)
    yield
    logging.disable(logging.NOTSET)


def test_laws_hold_under_crashes_pauses_outages_and_drift() -> None:
    seen = sum(map(simulate, range(12)), Counter())
    assert seen.keys() == {
        "move",
        "call after a failure",
        "late function",
        "lost lease",
        "plan during a wait",
        "restart",
    }


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 3000, 250))
def test_laws_hold_with_many_seeds(first: int) -> None:
    for seed in range(first, first + 250):
        simulate(seed, 3000)


def expect_breach(message: str, **options: Any) -> None:
    with pytest.raises(LawBroken, match=message):
        any(not simulate(seed, **options) for seed in range(100))


def test_claim_that_replaces_another_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    claiming = incarnation.claiming
    monkeypatch.setattr(incarnation, "claiming", lambda keys, owner: ([], claiming(keys, owner)[1]))
    monkeypatch.setattr(
        incarnation.Incarnation,
        "_free_partitions",
        lambda self: [
            number
            for number, owner in enumerate(self._table.plan.owners)
            if owner == self._options.name and number not in self.tenures
        ],
    )
    expect_breach("law 1")


def test_commit_without_its_token_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenure, "has_token", lambda key, token: commands.compare(key, "version", "<", 9))
    expect_breach("law 1: a former owner of partition")


def test_owner_that_does_not_read_the_checkpoint_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = tenure.Tenure.begin
    monkeypatch.setattr(tenure.Tenure, "begin", lambda self, parts: begin(self, [None]))
    expect_breach("law 1: .* begins at")


def test_clock_that_drifts_beyond_the_margin_is_caught() -> None:
    expect_breach("law 1: partition .* has two owners", drift=0.3)


def test_plan_that_forgets_the_last_one_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def from_scratch(stored: Plan, seating: Seating, holders: object) -> Plan:
        owners = tuple(owner if owner in seating.awaited else None for owner in stored.owners)
        return next_plan(replace(stored, owners=owners), seating, {})

    monkeypatch.setattr(incarnation, "next_plan", from_scratch)
    expect_breach("law 2: . partitions began")


def test_move_that_does_not_wait_for_the_function_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenure.Tenure, "stop", lambda self: self.revoke("at once"))
    expect_breach("law 3: a planned move has not waited")


def test_plan_that_does_not_wait_for_a_restart_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    seating = table.Table.seating
    monkeypatch.setattr(table.Table, "seating", lambda self, leaver: replace(seating(self, leaver), awaited={}))
    expect_breach("law 4")


@given(st.integers(1, 3), st.lists(st.integers(0, 3), min_size=1, max_size=6))
def test_no_even_map_moves_fewer_slots(nodes: int, before: list[int]) -> None:
    def is_even(owners: Any) -> bool:
        counts = [owners.count(node) for node in range(nodes)]
        return max(counts) - min(counts) <= 1

    def moves(owners: Any) -> int:
        return sum(old != new for old, new in zip(before, owners, strict=True))

    after = even_owners(len(before), nodes, [(slot, node) for slot, node in enumerate(before) if node < nodes])
    assert is_even(after)
    assert moves(after) == min(map(moves, filter(is_even, itertools.product(range(nodes), repeat=len(before)))))


def test_second_join_takes_the_partitions_that_are_still_on_their_way() -> None:
    seats = {name: Seat(session, 0.0) for session, name in enumerate("abc", 1)}
    stored = Plan({"a": seats["a"], "b": seats["b"]}, tuple("aaabbb"))
    plan = next_plan(stored, Seating(seats, {}, frozenset()), dict(enumerate("aaaabb")))
    assert plan.owners == tuple("aaccbb")


def test_member_that_is_cut_off_does_not_route_to_itself_after_its_lease() -> None:
    with simulated_world(0) as world:
        world.is_calm = True
        process = world.start("a", 0.0)
        world.wait(1.0)
        assert all(process.table.routes)
        process.client.cut()
        world.wait(LEASE)
        assert not any(process.table.routes)
