"""Disks and whole machines that go back in time, message by message."""

import copy

import pytest

from quorate.errors import InvalidArgument
from quorate.raft import AddVoter, HistoryReport, Raft, RaftLog, RemoveMember
from raft.harness import Cluster


def started(*voters, **settings):
    cluster = Cluster(*(voters or (1, 2, 3)), compares_histories=True, **settings)
    cluster.elect(1)
    commit(cluster, 1, b"shared")
    return cluster


def commit(cluster, leader, *commands):
    cluster.propose(leader, *commands)
    cluster.settle()


def report(cluster, id):
    return cluster[id].core.history_report()


def restart(cluster, id, disk=None):
    cluster.crash(id)
    cluster[id].disk = copy.deepcopy(disk or cluster[id].disk)
    cluster.start(id)


def diverge(cluster, elections):
    """1 and 2 commit a command after some elections. Then 2 forgets all that, and commits others with 3."""
    old_disk = copy.deepcopy(cluster[2].disk)
    cluster.crash(3)
    for _ in range(elections):
        restart(cluster, 1)
        cluster.elect(1)
    commit(cluster, 1, b"lost")
    cluster.crash(1)
    restart(cluster, 2, old_disk)
    cluster.start(3)
    cluster.allow_divergence()
    cluster.elect(2)
    commit(cluster, 2, b"other", b"another")


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize("compacts", [(), (1,), (2, 3), (1, 2, 3)])
@pytest.mark.parametrize("elections", [0, 1, 3])
def test_member_that_knew_more_is_outvoted_and_keeps_its_state(elections, compacts, pre_vote):
    cluster = started(pre_vote=pre_vote)
    diverge(cluster, elections)
    cluster.start(1)
    cluster.tick(1)
    for id in compacts:
        cluster.compact(id)
        restart(cluster, id)
    cluster.run(4_000, step=10)
    assert [report(cluster, id).is_outvoted for id in (1, 2, 3)] == [True, False, False]
    assert cluster[1].commands == [b"shared", b"lost"]
    assert cluster[2].commands == cluster[3].commands == [b"shared", b"other", b"another"]
    assert report(cluster, 2).dissenters == report(cluster, 3).dissenters == (1,)


def test_report_outlives_its_leader_and_ends_with_the_removal_of_the_member():
    cluster = started()
    diverge(cluster, 1)
    cluster.start(1)
    cluster.run(200)
    assert report(cluster, 1).conflict_index == 3
    cluster.crash(1)
    restart(cluster, 2)
    cluster.elect(3)
    cluster.run(20_000, step=50)
    assert report(cluster, 2).dissenters == report(cluster, 3).dissenters == (1,)
    cluster.change(3, RemoveMember(1))
    cluster.settle()
    assert report(cluster, 2) == report(cluster, 3) == HistoryReport()


def test_without_a_majority_both_sides_report_and_nothing_is_committed():
    cluster = started()
    diverge(cluster, 1)
    cluster.crash(3)
    cluster.start(1)
    cluster.propose(2, b"needs a majority")
    cluster.run(30_000, step=20)
    assert (report(cluster, 1).dissenters, report(cluster, 2).dissenters) == ((2,), (1,))
    assert not any(report(cluster, id).is_outvoted for id in (1, 2))
    assert b"needs a majority" not in cluster[1].commands + cluster[2].commands
    assert cluster[2].core.term < 10, "the two keep electing each other"
    cluster.start(3)
    cluster.run(3_000, step=10)
    assert report(cluster, 1).is_outvoted


def test_received_snapshot_brings_its_history():
    cluster = started()
    cluster.crash(3)
    restart(cluster, 1)
    cluster.elect(2)
    cluster.compact(2)
    cluster.start(3)
    cluster.run(500)
    restart(cluster, 3)
    index = cluster[3].disk.snapshot.index
    assert cluster[3].core.history_at(index) == cluster[1].core.history_at(index)


def lose_entries(cluster):
    old_disk = copy.deepcopy(cluster[3].disk)
    commit(cluster, 1, b"x", b"y")
    restart(cluster, 3, old_disk)


@pytest.mark.parametrize("compacts", [False, True])
def test_follower_catches_up_under_an_idle_leader(compacts):
    cluster = started()
    lose_entries(cluster)
    if compacts:
        cluster.compact(1)
    cluster.run(200)
    assert cluster[3].commands == [b"shared", b"x", b"y"]
    assert report(cluster, 1) == HistoryReport(rollbacks=1)
    assert report(cluster, 3) == HistoryReport(rollbacks=1, acknowledged=(4, 1))


def test_late_answers_of_a_repaired_follower_confirm_nothing():
    cluster = started()
    lose_entries(cluster)
    cluster.heartbeat(1)
    seen = []
    while cluster.flying:
        seen += cluster.flying
        cluster.deliver(once=True)
    assert any(message.lacked_index for message in seen)
    cluster.flying += seen * 2
    cluster.run(200)
    assert report(cluster, 1).rollbacks == report(cluster, 3).rollbacks == 1


def test_told_follower_elects_no_log_that_lacks_its_entries():
    cluster = started()
    cluster.crash(2)
    lose_entries(cluster)
    cluster.heartbeat(1)
    while not report(cluster, 3).missing:
        assert cluster.deliver(count=1)
    cluster.take()
    cluster.crash(1)
    cluster.start(2)
    cluster.run(3_000, step=10)
    assert (cluster.leader, report(cluster, 3).missing) == (0, 2)
    cluster.start(1)
    cluster.run(3_000, step=10)
    assert [cluster[id].commands for id in (1, 2, 3)] == [[b"shared", b"x", b"y"]] * 3


def test_heartbeat_commits_no_restored_entries_of_a_deposed_leader():
    cluster = started()
    cluster.cut(1)
    cluster.propose(1, b"never", b"committed")
    old_disk = copy.deepcopy(cluster[1].disk)
    cluster.elect(2)
    cluster.heal()
    commit(cluster, 2, b"x")
    cluster.run(200)
    restart(cluster, 1, old_disk)
    cluster.run(200)
    assert cluster[1].commands == [b"shared", b"x"]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("was_replaced", [False, True])
def test_leader_that_returns_with_its_memory_keeps_no_other_entry_in_silence(was_replaced, restarts):
    cluster, frozen = started(), started()[1]  # the same seed gives the same mark
    commit(cluster, 1, b"first", b"second")
    if was_replaced:
        cluster.crash(1)
        cluster.elect(2)
    cluster.servers[1] = frozen
    cluster.propose(1, b"other")
    if restarts:
        restart(cluster, 1)
    cluster.run(3_000, step=10)
    assert [report(cluster, id).is_outvoted for id in (1, 2, 3)] == [True, False, False]
    assert cluster[1].commands == [b"shared"]


@pytest.mark.parametrize("elects", [False, True])
def test_follower_notices_that_its_leader_has_committed_other_entries_under_the_same_mark(elects):
    cluster, frozen = started(), started()[1]
    cluster.allow_divergence()
    cluster.cut(3)
    commit(cluster, 1, b"first", b"second")
    cluster.crash(2)
    cluster.heal()
    cluster.servers[1] = frozen
    commit(cluster, 1, b"x", b"y", b"z")
    if elects:
        restart(cluster, 1)
        cluster.elect(3)
    cluster.start(2)
    cluster.run(1_000, step=10)
    assert report(cluster, 2).is_outvoted
    assert cluster[2].commands == [b"shared", b"first", b"second"]


def test_restored_founder_is_no_majority_for_the_voters_that_it_has_forgotten():
    cluster = started(1, learners=(2, 3))
    old_disk = copy.deepcopy(cluster[1].disk)
    cluster.change(1, AddVoter(2), AddVoter(3))
    cluster.settle()
    cluster.allow_divergence()
    restart(cluster, 1, old_disk)
    cluster.elect(1)
    cluster.run(3_000, step=10)
    assert [report(cluster, id).is_outvoted for id in (1, 2, 3)] == [True, False, False]


def test_history_is_bounded():
    log = RaftLog()
    for term in range(1, 3_001):
        log.append(term, b"")
    raft = Raft(1, voters=[1], seed=1, log=log, hard_state=(3_000, 0, 3_000), history=b"")
    assert len(raft.history_at(3_000)) == 9 + 1_024 * 24
    with pytest.raises(InvalidArgument, match="the commit index is 3000"):
        raft.history_at(3_001)


@pytest.mark.parametrize("spoil", [lambda old, new: old, lambda old, new: new[:-1], lambda old, new: b"\2" + new[1:]])
def test_outdated_or_unreadable_history_is_no_difference(spoil):
    cluster = started()
    old = cluster[3].core.history_at(2)
    restart(cluster, 1)
    cluster.elect(2)
    cluster.compact(3)
    cluster[3].disk.history = spoil(old, cluster[3].disk.history)
    restart(cluster, 3)
    commit(cluster, 2, b"x")
    assert cluster[3].commands == [b"shared", b"x"]
    assert {report(cluster, id) for id in (1, 2, 3)} == {HistoryReport()}
