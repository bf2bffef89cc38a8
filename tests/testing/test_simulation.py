"""Simulated clusters: seeds that must pass, runs that repeat exactly, and bugs that must be found."""

from __future__ import annotations

import os

import pytest

import quorate.raft
from quorate.errors import InvalidArgument
from quorate.testing import PROFILES, Profile, SimCluster, SimulationFailed, find_violation, run_many, run_seed
from testing.test_simulated_rollbacks import SCRIPTS

ROUGH = sorted(set(PROFILES) - {"calm"})


def passed(outcome):
    assert outcome, f"{outcome.rule}: {outcome.detail}\n{outcome.command}\n{outcome.transcript}"
    return outcome


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_a_calm_cluster_elects_one_leader_and_serves_clients(nodes: int) -> None:
    outcome = passed(run_seed(nodes, nodes=nodes, seconds=10, profile="calm"))
    assert outcome.stats["elections"] == 1
    assert outcome.stats["operations"] > 50


@pytest.mark.parametrize("profile", ROUGH)
@pytest.mark.parametrize("seed", range(1, 4))
def test_seeds_pass(profile: str, seed: int) -> None:
    passed(run_seed(seed, nodes=3 if seed % 2 else 5, seconds=15, profile=profile))


def test_rollbacks_reach_each_of_their_laws() -> None:
    """Some seeds lose nothing, some lose what no member can prove, and in some a member knows more and stops."""
    missing = {(False, False), (True, False), (True, True)}
    for seed in range(1, 200):
        stats = passed(run_seed(seed, seconds=15, profile="rollbacks")).stats
        missing.discard((stats["majority_forgot"], bool(stats["outvoted"])))
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize(("snapshot_every", "failure"), [(0, "differ from leader"), (5, "of another history")])
def test_laws_of_rollbacks_fail_if_nodes_compare_no_histories(monkeypatch, snapshot_every, failure) -> None:
    def without_history(*arguments, history, **options):
        return quorate.raft.Raft(*arguments, **options)

    monkeypatch.setattr("quorate.testing.simulation.node.Raft", without_history)
    profile = Profile("scripted", "", rollback=1e6, vary_config=False, snapshot_every=snapshot_every)
    cluster = SimCluster(seed=1, profile=profile).quiet(1)
    copy = cluster.checkers.copy_disk(cluster.nodes[2])
    cluster.crash(3)
    cluster.quiet(2)
    cluster.crash(1)
    cluster.crash(2)
    cluster.checkers.roll_back(cluster.nodes[2], copy)
    cluster.restart(2)
    cluster.restart(3)
    cluster.quiet(5)
    with pytest.raises(SimulationFailed, match=failure):
        cluster.heal(within=1)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_five_hundred_seeds_of_thirty_seconds_pass() -> None:
    first = int(os.environ.get("QUORATE_SIM_FIRST_SEED", "1"))
    seeds = range(first, first + 500)
    failures = [
        f"seed {outcome.seed}: {outcome.rule}: {outcome.detail}\n  {outcome.command}"
        for nodes, part in ((3, seeds[::2]), (5, seeds[1::2]))
        for outcome in run_many(part, jobs=os.cpu_count() or 1, nodes=nodes, seconds=30)
        if not outcome
    ]
    assert not failures, "\n".join(failures)


@pytest.mark.slow
def test_the_profiles_cause_every_kind_of_fault() -> None:
    """A fault that never happens, or a cluster that does nothing, would prove nothing."""
    from quorate.testing.simulation.faults import FAULTS

    faults: set[str] = set()
    counts = dict.fromkeys(
        ("elections", "operations", "snapshots", "snapshots_installed", "entries_fetched", "changes"), 0
    )
    for seed in range(11, 41):
        for profile in ROUGH:
            # After four seeds of each profile, run only those that may cause a fault that is still missing.
            if seed > 14 and not any(getattr(PROFILES[profile], kind) for kind in set(FAULTS) - faults):
                continue
            stats = passed(run_seed(seed, nodes=3, seconds=20, profile=profile)).stats
            faults |= set(stats["faults"])
            for name in counts:
                counts[name] += stats[name]
    assert faults == set(FAULTS)
    assert all(counts.values()), counts
    assert counts["elections"] > 30


def test_a_seed_repeats_a_run_exactly() -> None:
    def run(seed: int) -> tuple[str, dict]:
        cluster = SimCluster(nodes=3, seed=seed, profile="rough", trace=2_000)
        cluster.run(10)
        return cluster.transcript(), cluster.stats()

    assert run(5) == run(5)
    assert run(5) != run(6)


def test_a_transcript_shows_crashes_messages_and_leaders() -> None:
    cluster = SimCluster(nodes=3, seed=2, profile="calm")
    cluster.run(2)
    cluster.crash(cluster.leader())
    text = cluster.transcript()
    assert "crashes;" in text
    assert "Heartbeat" in text
    assert "is leader in term" in text


def test_a_leader_in_a_minority_commits_nothing_and_steps_down() -> None:
    cluster = SimCluster(nodes=5, seed=4, profile="calm")
    old = cluster.leader()
    others = [id for id in cluster.nodes if id != old]
    cluster.partition([old, others[0]], others[1:])
    committed = cluster.nodes[old].commit
    cluster.run(3)
    assert cluster.nodes[old].commit <= committed + 2
    assert cluster.nodes[old].role != "leader", "check-quorum"
    assert cluster.leader() in others[1:]
    cluster.heal().check()
    assert len({node.applied for node in cluster.nodes.values()}) == 1


def test_a_paused_leader_comes_back_as_a_follower() -> None:
    cluster = SimCluster(nodes=3, seed=9, profile="calm")
    cluster.run(1)
    old = cluster.leader()
    cluster.pause(old)
    cluster.run(2)
    cluster.resume(old)
    cluster.quiet(0.5)
    assert cluster.leader() != old
    cluster.heal().check()


def test_a_cluster_without_a_majority_fails_the_liveness_check() -> None:
    cluster = SimCluster(nodes=3, seed=1, profile="calm")
    cluster.run(1)
    cluster.restart = lambda id: None
    cluster.crash(1)
    cluster.crash(2)
    with pytest.raises(SimulationFailed, match="liveness") as failure:
        cluster.heal(within=3)
    assert "--seeds 1 " in failure.value.command
    assert "node 3" in failure.value.transcript


def test_invalid_settings_are_refused() -> None:
    with pytest.raises(InvalidArgument, match="profile"):
        SimCluster(seed=1, profile="sunny")
    with pytest.raises(InvalidArgument, match="nodes"):
        SimCluster(seed=1, nodes=0)


class IncompleteSnapshot:
    """A state machine whose snapshot lacks its state."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, index: int, command: bytes) -> int:
        self.count += 1
        return self.count

    def snapshot(self) -> bytes:
        return b"nothing"

    def restore(self, data: bytes) -> None:
        self.count = 0


def test_a_state_machine_with_an_incomplete_snapshot_is_found() -> None:
    profile = Profile("restarts", "crashes and short logs", crash=1, snapshot_every=10)
    cluster = SimCluster(IncompleteSnapshot, seed=1, profile=profile).load(lambda random: b"one", rate=20)
    with pytest.raises(SimulationFailed, match="deterministic state machine"):
        cluster.run(30)


class OneCommand:
    """A state machine that accepts only one command, so that the simulator may not propose any other."""

    def apply(self, index: int, command: bytes) -> str:
        assert command == b"mine", command
        return "done"

    def snapshot(self) -> bytes:
        return b""

    def restore(self, data: bytes) -> None:
        pass


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_state_machine_gets_only_commands_of_the_test(nodes: int) -> None:
    cluster = SimCluster(OneCommand, nodes=nodes, seed=2, profile="rough")
    assert cluster.propose(b"mine") == "done"
    cluster.run(10).heal().check()
    cluster.heal().check()


def test_a_healed_cluster_can_run_again() -> None:
    cluster = SimCluster(nodes=3, seed=3, profile="rough")
    cluster.run(5).heal().check()
    operations = cluster.stats()["operations"]
    cluster.run(5).heal().check()
    assert cluster.stats()["operations"] > operations


def test_outcomes_are_the_same_in_one_process_and_in_several() -> None:
    single = {outcome.seed: outcome.stats for outcome in run_many([1, 2], seconds=2, profile="rough")}
    several = {outcome.seed: outcome.stats for outcome in run_many([1, 2], jobs=2, seconds=2, profile="rough")}
    assert single == several


QUICKLY_FOUND = (
    "ack_before_persist",
    "config_not_undone",
    "joint_needs_one_majority",
    "leader_counts_unpersisted",
    "learner_counts_in_quorum",
    "lease_ignores_pause",
    "persisted_by_index_alone",
    "pre_vote_bumps_term",
    "removed_leader_stays",
    "snapshot_without_configuration",
    "snapshot_without_history",
    "term_not_persisted",
    "truncate_on_duplicate",
    "vote_not_persisted",
    "vote_stale_log",
    "vote_twice",
)
FOUND_ELSEWHERE = {"commit_beyond_match", "probe_without_checksum", "verdict_of_old_voters", *SCRIPTS}
"""The first needs a message that the core never sends, the second a restored memory, and the third a rollback across a
change of members. tests/raft/test_mutations.py finds them."""


@pytest.mark.skipif(quorate.raft.BUILD == "release", reason="a release build cannot put bugs back")
@pytest.mark.parametrize("mutation", QUICKLY_FOUND)
def test_a_known_bug_is_found_quickly(mutation: str) -> None:
    outcome = find_violation(mutation, range(1, 100))
    assert outcome is not None
    assert mutation in outcome.command


@pytest.mark.slow
@pytest.mark.skipif(quorate.raft.BUILD == "release", reason="a release build cannot put bugs back")
@pytest.mark.parametrize("mutation", sorted(set(quorate.raft.mutations()) - FOUND_ELSEWHERE - set(QUICKLY_FOUND)))
def test_every_known_bug_is_found(mutation: str) -> None:
    assert find_violation(mutation, range(1, 400)) is not None


def test_a_run_of_mixed_equals_a_run_of_the_profile_that_it_drew() -> None:
    mixed = run_seed(9, seconds=3, profile="mixed")
    assert run_seed(9, seconds=3, profile=mixed.stats["profile"]).stats == mixed.stats


def test_storm_of_messages_fails_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the seed would fill the memory, and never end."""
    monkeypatch.setattr("quorate.testing.simulation.world.PLANNED_EVENTS_MAX", 1000)
    cluster = SimCluster(nodes=3, seed=1, profile="calm")

    def answer_twice(generation):
        for _ in range(2 if generation < 12 else 0):
            cluster.after(1000, answer_twice, generation + 1)

    answer_twice(0)
    with pytest.raises(SimulationFailed, match="bounded traffic: more than 1,000 messages and timers"):
        cluster.run(1)
