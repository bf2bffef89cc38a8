"""Simulated clusters with slow processes, disks and links: the leadership moves to a fast node, and settles."""

from __future__ import annotations

import random

import pytest

from quorate.node.cluster import slow_leader
from quorate.testing.simulation.cluster import SimCluster
from quorate.testing.simulation.failure import SimulationFailed
from quorate.testing.simulation.slowness import Slowness

CAUSES = {"process": 0.09, "disk": 0.05, "link": 0.05}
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


def wander(seed):
    """Let a random slowness go from node to node, most often to the leader."""
    draw = random.Random(seed)
    cluster, slowness, _ = started(seed, nodes=draw.choice([3, 4, 5]))
    for _ in range(12):
        cause = draw.choice(list(CAUSES))
        ids = {cluster.guess_leader() or 1, *draw.sample(list(cluster.nodes), draw.choice([0, 0, 1, 2]))}
        for seconds, lasts in ((CAUSES[cause], draw.uniform(1, 8)), (0.0, draw.uniform(0, 6))):
            for id in ids:
                slowness.slow(id, cause, seconds)
            cluster.run(lasts)
    cluster.heal().check()
    return slowness.moves


@pytest.mark.parametrize("seed", range(3))
def test_leadership_settles_under_wandering_slowness(seed):
    assert 1 <= len(wander(seed)) <= 3


def test_invariant_notices_moves_without_a_back_off(monkeypatch):
    monkeypatch.setattr(slow_leader, "WAIT_MAX", 0.0)
    cluster, slowness, _ = started()
    slowness.follows_leader = ("disk", 0.05)
    with pytest.raises(SimulationFailed, match="leadership settles"):
        cluster.run(15)
