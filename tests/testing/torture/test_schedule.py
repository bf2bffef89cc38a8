"""The schedule of faults: it depends only on the seed, and has every kind."""

from __future__ import annotations

import itertools

import pytest

from quorate.errors import InvalidArgument
from quorate.testing.torture.faults import FaultInjector
from quorate.testing.torture.schedule import ALONE, BESIDE, FAULTS, GROUPS, draw_schedule, parse_faults


def test_the_same_seed_gives_the_same_schedule() -> None:
    first = draw_schedule(17, 120.0, tuple(FAULTS), 5)
    assert first == draw_schedule(17, 120.0, tuple(FAULTS), 5)
    assert first != draw_schedule(18, 120.0, tuple(FAULTS), 5)


@pytest.mark.parametrize("seed", range(20))
def test_a_long_schedule_has_every_kind_and_no_overlap_with_those_that_need_a_healthy_cluster(seed: int) -> None:
    faults = draw_schedule(seed, 300.0, tuple(FAULTS), 5)
    assert {fault.kind for fault in faults} == set(FAULTS)
    assert all(one.number < other.number for one, other in itertools.pairwise(faults))
    assert all(0 <= fault.draw < 1 and fault.seconds >= 0 and 0 < fault.at < 300 for fault in faults)
    node_faults = [fault for fault in faults if fault.kind not in BESIDE]
    for one, other in itertools.combinations(node_faults, 2):
        if one.kind in ALONE:
            assert other.at > one.at + one.seconds or other.at + other.seconds < one.at, (one, other)


def test_a_short_schedule_has_one_fault_at_most() -> None:
    assert len(draw_schedule(1, 1.0, ("pause",), 3)) <= 1
    assert draw_schedule(1, 60.0, (), 3) == ()


def test_a_list_of_faults_may_have_groups() -> None:
    assert parse_faults("all") == tuple(FAULTS)
    assert parse_faults("none") == parse_faults("") == ()
    assert parse_faults("pause, kill") == ("kill", "pause")
    assert set(parse_faults("network")) == set(GROUPS["network"])
    assert set(itertools.chain(*GROUPS.values())) == set(FAULTS)
    with pytest.raises(InvalidArgument, match="unknown fault 'fire'"):
        parse_faults("kill,fire")


def test_every_kind_is_implemented() -> None:
    assert all(callable(getattr(FaultInjector, kind)) for kind in FAULTS)


@pytest.mark.parametrize("seed", range(5))
def test_rollbacks_overlap_nothing_and_leave_the_other_faults_of_a_seed_as_they_are(seed: int) -> None:
    others = draw_schedule(seed, 300.0, ("kill", "pause", "torn"), 3)
    faults = draw_schedule(seed, 300.0, ("kill", "pause", "torn", "rollback"), 3)
    assert faults[: len(others)] == others != faults
    for rollback, other in itertools.product(faults[len(others) :], others):
        assert not other.at <= rollback.at <= other.at + other.seconds
