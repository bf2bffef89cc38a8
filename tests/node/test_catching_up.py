"""Memory has only a tail of the log, and members that are far behind still catch up. Voters snapshot in turns."""

import itertools
from contextlib import ExitStack
from dataclasses import replace

import pytest

from node.clusters import PATIENT, Cluster, until
from node.test_snapshots import fill, snapshot, wait_settled

PATIENCE = 60.0
STEADY = replace(PATIENT, election_timeout_min_ms=1500, election_timeout_max_ms=3000, disk_stall_ms=20_000)
SHORT_TAIL = replace(STEADY, compaction_tail=50, max_message_bytes=20_000)


def followers(cluster, leader):
    return [node for node in cluster.running if node is not leader]


def rows(node):
    return [(row.key, row.value, row.mod_revision) for row in node.reader.range(limit=10_000)[0]]


def test_follower_catches_up_from_the_segments(tmp_path):
    with Cluster(3, tmp_path, config=SHORT_TAIL) as cluster:
        leader = cluster.leader(PATIENCE)
        away = followers(cluster, leader)[0]
        away.stop()
        fill(leader, 0, 5_000, keys=500)
        until(lambda: all(node.status()["memory"]["log_entries"] == 50 for node in cluster.running), PATIENCE)
        away.start()
        fill(leader, 5_000, 2_000, keys=500)
        wait_settled(*cluster.running)
        assert rows(away) == rows(leader)
        assert snapshot(away)["installed"] == 0
        assert sum(snapshot(node)["entries_fetched"] for node in cluster.running) >= 4_900


@pytest.mark.parametrize("size", [4_000, 400_000])
def test_restarted_node_frees_the_log_that_it_has_applied(tmp_path, size):
    with Cluster(1, tmp_path, config=replace(SHORT_TAIL, compaction_tail=2)) as cluster:
        node = cluster.leader(PATIENCE)
        fill(node, 0, 60_000_000 // size, keys=1, size=size)
        resident = node.status()["memory"]["resident"]
        node.stop()
        node.start()
        node.wait_ready(PATIENCE)
        until(lambda: node.status()["memory"]["resident"] < resident + 45_000_000, PATIENCE)


def test_follower_gets_a_snapshot_if_the_segments_cannot_be_read(tmp_path):
    with Cluster(3, tmp_path, config=SHORT_TAIL, faults=True) as cluster:
        leader = cluster.leader(PATIENCE)
        away = followers(cluster, leader)[0]
        away.stop()
        fill(leader, 0, 500)
        for node in cluster.running:
            cluster.faults[node.name].fail("open", path=".log")
        away.start()
        wait_settled(*cluster.running)
        assert rows(away) == rows(leader)
        assert snapshot(away)["installed"] == 1
        assert "reading the log for a follower: EIO" in [snapshot(node)["trouble"] for node in cluster.running]


def test_one_snapshot_is_enough_although_the_leader_makes_newer_ones(tmp_path):
    config = replace(SHORT_TAIL, snapshot_log_bytes=1_000_000, snapshot_chunk_bytes=1024)
    with Cluster(3, tmp_path, config=config, faults=True) as cluster:
        leader = cluster.leader(PATIENCE)
        away = followers(cluster, leader)[0]
        away.stop()
        until(lambda: fill(leader, 0, 500, keys=500) or snapshot(leader)["log_base"] > 500, PATIENCE)
        cluster.faults[away.name].shorten("write", limit=512, path=".part")
        cluster.faults[away.name].slow("write", seconds=0.2, path=".part")
        away.start()
        until(lambda: snapshot(away)["chunks_received"], PATIENCE)
        made = snapshot(leader)["made"]
        for first in itertools.count(3_000, 500):
            fill(leader, first, 500, keys=500)
            if snapshot(leader)["made"] >= made + 3:
                break
        assert snapshot(away)["installed"] == 0
        cluster.faults[away.name].clear()
        wait_settled(*cluster.running)
        assert rows(away) == rows(leader)
        assert snapshot(away)["installed"] == 1
        until(lambda: snapshot(leader)["log_base"] >= snapshot(leader)["index"] - 50, PATIENCE)
        until(lambda: len(list(tmp_path.glob(f"{leader.name}/log/*.log"))) <= 3, PATIENCE)


@pytest.mark.parametrize("is_overdue", [False, True])
def test_voters_write_their_snapshots_in_turns(tmp_path, is_overdue):
    config = replace(STEADY, snapshot_log_bytes=5_000_000)
    with Cluster(3, tmp_path, config=config, faults=True) as cluster, ExitStack() as stack:
        leader = cluster.leader(PATIENCE)
        for faults in cluster.faults.values():
            stack.callback(faults.clear)
            faults.shorten("write", limit=512, path=".part")
            faults.slow("write", seconds=0.1, path=".part")

        def making():
            return [node for node in cluster.running if snapshot(node)["making"]]

        fill(leader, 0, 70 if is_overdue else 55, size=100_000)
        if is_overdue:
            until(lambda: len(making()) == 3, PATIENCE)
            return
        for _ in range(3):
            (node,) = until(making, PATIENCE)
            cluster.faults[node.name].clear()
            until(lambda node=node: snapshot(node)["made"], PATIENCE)
