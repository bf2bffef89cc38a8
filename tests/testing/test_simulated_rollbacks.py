"""The simulator's laws catch bugs in the rules for restored disks. Few seeds reach these rules, so scripts do."""

from __future__ import annotations

import pytest

import quorate.raft
from quorate.raft import Propose
from quorate.testing import Profile, SimCluster, SimulationFailed
from quorate.testing.simulation.seeds import run_seed


def copy_disk(cluster, id):
    """Return a function that restarts a node from its present disk."""
    copy = cluster.checkers.copy_disk(cluster.nodes[id])

    def restore():
        cluster.crash(id)
        cluster.checkers.roll_back(cluster.nodes[id], copy)
        cluster.restart(id)

    return restore


def leader_and_followers(cluster):
    leader = cluster.quiet(1).leader()
    return leader, *(id for id in cluster.nodes if id != leader)


def commit(cluster, command, count=1):
    for _ in range(count):
        cluster.propose(command)
    cluster.quiet(0.2)


def majority_forgets(cluster):
    """In a new cluster, this gives the first term a second leader."""
    restore = copy_disk(cluster, 2)
    cluster.crash(3)
    commit(cluster, b"lost", 5)
    cluster.crash(1)
    restore()
    cluster.restart(3)
    commit(cluster, b"other", 60)


def two_histories_meet_without_the_third_node(cluster):
    majority_forgets(cluster.quiet(1))
    cluster.crash(3)
    cluster.quiet(1).restart(1)
    cluster.quiet(2)


def follower_goes_back(cluster):
    _, follower, _ = leader_and_followers(cluster)
    restore = copy_disk(cluster, follower)
    commit(cluster, b"x")
    restore()


def leader_crashes_before_the_repair(cluster):
    leader, follower, other = leader_and_followers(cluster)
    cluster.crash(other)
    follower_goes_back(cluster)
    while not cluster.nodes[follower].raft.history_report().rollbacks:
        cluster.quiet(0.0001)
    cluster.crash(leader)
    cluster.restart(other)
    cluster.quiet(2)


def replaced_entries_return(cluster):
    leader, *followers = leader_and_followers(cluster)
    cluster.partition([leader], followers)
    cluster.nodes[leader].feed(lambda now: Propose([b"never committed"] * 9, now=now))
    restore = copy_disk(cluster.quiet(1), leader)
    cluster.heal().quiet(0.2)
    restore()
    cluster.quiet(0.2)


class Stateless:
    def apply(self, index, command):
        return None

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


SCRIPTS = {
    "history_not_compared": (majority_forgets, "no silent loss"),
    "history_without_marks": (majority_forgets, "no silent loss"),
    "verdict_without_majority": (two_histories_meet_without_the_third_node, "outvoted by a majority"),
    "rollback_not_repaired": (follower_goes_back, "liveness"),
    "vote_ignores_rollback": (leader_crashes_before_the_repair, "votes after a rollback"),
    "commit_restored_entries": (replaced_entries_return, "state machine safety"),
}
"""For each bug: a script, and the law that it then breaks."""


def play(script, mutation=None):
    profile = Profile("scripted", "", rollback=1e6, vary_config=False, snapshot_every=20)
    cluster = SimCluster(Stateless, seed=1, profile=profile, mutation=mutation)
    cluster.make_filler = lambda *_: b"filler"  # or heal() would elect a new leader, which forgets all acknowledgements
    script(cluster)
    cluster.heal(within=2).check()


@pytest.mark.parametrize("script", list(dict(SCRIPTS.values())))
def test_script_keeps_the_laws(script):
    play(script)


@pytest.mark.skipif(quorate.raft.BUILD == "release", reason="a release build cannot put bugs back")
@pytest.mark.parametrize("mutation", SCRIPTS)
def test_script_catches_its_bug(mutation):
    script, law = SCRIPTS[mutation]
    with pytest.raises(SimulationFailed, match=law):
        play(script, mutation)


def reunited_cluster():
    """Two followers forget a command, and get it back from the leader, whose successor then unites all three."""
    profile = Profile("scripted", "", rollback=1e6, vary_config=False)
    cluster = SimCluster(Stateless, seed=1, profile=profile)
    cluster.make_filler = lambda *_: b"filler"
    _, *followers = leader_and_followers(cluster)
    restores = [copy_disk(cluster, id) for id in followers]
    commit(cluster, b"x")
    for restore in restores:
        restore()
    assert cluster.quiet(2).checkers.is_lost
    cluster.transfer(next(id for id in cluster.nodes if id != cluster.leader()))
    return cluster.quiet(2)


def test_properties_of_raft_hold_again_after_a_reunion():
    cluster = reunited_cluster()
    assert (cluster.stats()["majority_forgot"], cluster.stats()["reunions"]) == (True, 1)
    commit(cluster, b"y")
    cluster.heal(within=2).check()
    _, follower, _ = leader_and_followers(cluster)
    cluster.nodes[follower].machine.apply = lambda index, command: "another result"
    with pytest.raises(SimulationFailed, match="deterministic state machine"):
        commit(cluster, b"z")


@pytest.mark.parametrize(
    ("seed", "nodes", "seconds"),
    [
        pytest.param(99, 5, 7, id="a snapshot repairs a node before its loss is confirmed"),
        pytest.param(6435, 3, 12, id="a late heartbeat names a dissenter after a reunion"),
    ],
)
def test_true_report_is_no_false_alarm(seed, nodes, seconds):
    outcome = run_seed(seed, nodes=nodes, seconds=seconds, profile="rollbacks")
    assert outcome, outcome.detail


@pytest.mark.parametrize("is_reunited", [False, True])
def test_history_of_the_clients_counts_again_after_a_reunion(is_reunited):
    cluster = SimCluster(seed=1, profile=Profile("scripted", "", rollback=1e6, vary_config=False, keys=1))
    _, *followers = leader_and_followers(cluster)
    restores = [copy_disk(cluster, id) for id in followers]
    cluster.quiet(1)
    for restore in restores:
        restore()
    assert cluster.quiet(2).checkers.is_lost
    old = next(operation for operation in cluster.history if operation.kind == "write")

    def read_an_old_value():
        cluster.history.ok(cluster.history.invoke("stale", old.key, "read"), old.argument)

    if not is_reunited:
        read_an_old_value()
    cluster.transfer(next(id for id in cluster.nodes if id != cluster.leader()))
    assert cluster.quiet(2).checkers.reunions == 1
    cluster.heal().check()
    if is_reunited:
        read_an_old_value()
        with pytest.raises(SimulationFailed, match="linearizability"):
            cluster.check()
