"""Simulated clusters with slow processes, disks and links: the leadership moves to a fast node, and settles."""

from __future__ import annotations

import pytest

from quorate.node.cluster import slow_leader
from quorate.testing.simulation.cluster import SimCluster
from quorate.testing.simulation.failure import SimulationFailed
from quorate.testing.simulation.slowness import CAUSES, Slowness

SEEDS = range(1, 13)
each_cause = pytest.mark.parametrize("cause", CAUSES)


def started(seed=1, **settings):
    cluster = SimCluster(seed=seed, **{"profile": "calm", **settings})
    return cluster, Slowness(cluster), cluster.run(2).leader()


@each_cause
@pytest.mark.parametrize("nodes", [3, 5])
def test_slow_leader_hands_over_once_within_five_seconds(cause, nodes):
    cluster, slowness, first = started(nodes, nodes=nodes)
    slowness.slow(first, cause, CAUSES[cause])
    second = cluster.run(5).guess_leader()
    assert second not in (0, first)
    assert cluster.run(20).guess_leader() == second
    assert [(made.leader, made.move.target, made.move.cause) for made in slowness.moves] == [(first, second, cause)]
    cluster.check()


@each_cause
def test_nothing_moves_if_all_are_slow(cause):
    cluster, slowness, _ = started()
    for id in cluster.nodes:
        slowness.slow(id, cause, CAUSES[cause] / (2 if cause == "link" else 1))
    cluster.run(30)
    assert slowness.moves == []


@each_cause
def test_slowness_that_follows_the_leader_moves_it_only_once(cause):
    cluster, slowness, _ = started()
    slowness.follows_leader = (cause, CAUSES[cause])
    cluster.run(60)
    assert len(slowness.moves) == 1


def test_setting_turns_it_off():
    cluster, slowness, first = started(config={"move_slow_leader": False})
    slowness.slow(first, "disk", 0.05)
    assert cluster.run(10).guess_leader() == first


def play(seeds):
    """Return the moves in these seeds of the profile `slow`."""
    moves = []
    for seed in seeds:
        cluster = SimCluster(nodes=3 + seed % 3, seed=seed, profile="slow")
        cluster.run(30).heal().check()
        moves += cluster.faults.slowness.moves
    return moves


def test_profile_moves_leaders_for_each_cause():
    assert {made.move.cause for made in play(SEEDS)} == set(CAUSES)


BUGS = {
    "no back-off": ({"WAIT_MAX": 0.0}, "right after the last move"),
    "moves for no gain": ({"GAIN_MIN": -1.0, "FACTOR_MIN": 0}, "is no faster"),
    "misses that the slowness follows": ({"WAIT_MAX": slow_leader.WAIT_FIRST}, "has followed it"),
}


@pytest.mark.parametrize("bug", BUGS)
def test_invariant_notices_a_planted_bug(bug, monkeypatch):
    constants, words = BUGS[bug]
    for name, value in constants.items():
        monkeypatch.setattr(slow_leader, name, value)
    with pytest.raises(SimulationFailed, match=f"(?s)leadership settles.*{words}"):
        play(SEEDS)
