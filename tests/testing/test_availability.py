"""How long a cluster is unavailable after a leader is killed, paused or cut off, in simulated time."""

from __future__ import annotations

import pytest

from effort import effort
from quorate.testing import SimCluster

SEEDS = range(1, 1 + effort(30))


def outage_ms(cluster: SimCluster, old: int, begin: int | None = None) -> float:
    """Return the milliseconds until another node than ``old`` has committed an entry of its own term."""
    begin = cluster.now if begin is None else begin
    while cluster.now < begin + 10_000_000:
        cluster.quiet(0.001)
        leader = cluster.nodes[cluster.guess_leader()] if cluster.guess_leader() else None
        if leader is not None and leader.id != old and cluster.checkers.committed[leader.commit] == leader.term:
            return (cluster.now - begin) / 1_000
    raise AssertionError("no new leader in ten seconds")


def outages(fault: str, seeds: range = SEEDS) -> list[float]:
    """Return the outage for each seed, sorted."""
    durations = []
    for seed in seeds:
        cluster = SimCluster(nodes=3, seed=seed, profile="calm")
        cluster.run(1)
        old = cluster.leader()
        begin = cluster.now
        if fault == "kill":
            cluster.crash(old)
            cluster.quiet(0.004)  # messages that were sent before the crash arrive first
            for node in cluster.nodes.values():
                if node.up:
                    cluster.hint(node)
        elif fault == "pause":
            cluster.pause(old)
        else:
            cluster.partition([old], [id for id in cluster.nodes if id != old])
        durations.append(outage_ms(cluster, old, begin))
    return sorted(durations)


def test_a_killed_leader_is_replaced_in_tens_of_milliseconds() -> None:
    durations = outages("kill", range(1, 31))  # a quarter of the first votes split, so a median needs many seeds
    assert durations[len(durations) // 2] <= 30
    assert durations[-3] <= 100, "even if the vote splits at first"
    assert durations[-1] <= 400, "even if it splits twice"


@pytest.mark.parametrize("fault", ["pause", "cut"])
def test_a_paused_or_cut_leader_is_replaced_within_half_a_second(fault: str) -> None:
    durations = outages(fault)
    assert durations[len(durations) // 2] <= 350
    assert durations[-1] <= 800, "a split vote at worst"


def test_a_follower_that_comes_back_causes_no_election() -> None:
    for seed in SEEDS:
        cluster = SimCluster(nodes=5, seed=seed, profile="calm")
        cluster.run(1)
        leader = cluster.leader()
        elections = cluster.elections
        cut = next(id for id in cluster.nodes if id != leader)
        cluster.partition([cut], [id for id in cluster.nodes if id != cut])
        cluster.run(5)
        cluster.mend()
        cluster.run(2)
        assert (cluster.leader(), cluster.elections) == (leader, elections), f"seed {seed}"
        cluster.heal().check()


def test_a_leadership_transfer_takes_two_heartbeats_at_most() -> None:
    for seed in SEEDS:
        cluster = SimCluster(nodes=3, seed=seed, profile="calm")
        cluster.run(1)
        old = cluster.leader()
        target = next(id for id in cluster.nodes if id != old)
        cluster.transfer(target)
        assert outage_ms(cluster, old) <= 100, f"seed {seed}"
        assert cluster.leader() == target
