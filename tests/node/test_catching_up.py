"""Memory has only a tail of the log, and members that are far behind still catch up. Voters snapshot in turns."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

import quorate
from node.client_wire import DONE, OVERLOADED, WireClient
from node.clusters import PATIENT, TIGHT, Cluster, until
from node.served import Served
from node.test_snapshots import fill, snapshot, wait_settled
from quorate.engine.messages import Kind, backup_query
from quorate.node.memory import MIB
from quorate.store import commands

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


@pytest.mark.parametrize("is_restarted", [False, True])
def test_snapshot_follows_a_store_that_has_shrunk(tmp_path, is_restarted):
    with Cluster(1, tmp_path, config=replace(SHORT_TAIL, snapshot_log_bytes=1_000_000)) as cluster:
        node = cluster.leader(PATIENCE)
        until(lambda: fill(node, 0, 100, size=100_000) or snapshot(node)["bytes"] > 10_000_000, PATIENCE)
        node.execute(commands.delete_range("key-000005", ""), timeout=PATIENCE)
        if is_restarted:
            node.stop()
            node.start()
        until(lambda: 0 < snapshot(node)["bytes"] < 1_000_000, PATIENCE)
        assert len(rows(node)) == 5


def test_deletion_is_noticed_in_the_first_entries_that_a_restart_replays(tmp_path):
    config = replace(PATIENT, compaction_tail=5, snapshot_log_bytes=1_000_000)
    with Cluster(1, tmp_path, config=replace(config, snapshot_log_bytes=0)) as cluster:
        fill(cluster.leader(PATIENCE), 0, 60, size=100_000)
    with Cluster(1, tmp_path, config=replace(config, max_apply_bytes=1 << 24)) as cluster:  # one snapshot has it all
        until(lambda: snapshot(cluster.leader(PATIENCE))["bytes"] > 6_000_000, PATIENCE)
    with Cluster(1, tmp_path, config=replace(config, snapshot_log_bytes=0)) as cluster:
        cluster.leader(PATIENCE).execute(commands.delete_range("key-000005", ""), timeout=PATIENCE)
    with Cluster(1, tmp_path, config=config) as cluster:
        until(lambda: 0 < snapshot(cluster.leader(PATIENCE))["bytes"] < 1_000_000, PATIENCE)


def test_deletion_is_noticed_in_the_turn_after_a_snapshot_begins(tmp_path):
    # A turn replays only a few entries, so in one of these logs the deletion follows the snapshot's start at once.
    without_snapshots = replace(PATIENT, compaction_tail=5, max_apply_bytes=1, snapshot_log_bytes=0)
    with ExitStack() as stack:
        nodes = []
        for count in range(50, 66, 2):
            with Cluster(1, tmp_path / str(count), config=without_snapshots) as cluster:
                node = cluster.leader(PATIENCE)
                fill(node, 0, count, size=100_000)
                node.execute(commands.delete_range("key-000005", ""), timeout=PATIENCE)
            config = replace(without_snapshots, snapshot_log_bytes=4_300_000)
            nodes += stack.enter_context(Cluster(1, tmp_path / str(count), config=config)).running
        until(lambda: all(0 < snapshot(node)["bytes"] < 1_000_000 for node in nodes), PATIENCE)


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
            until(lambda: not snapshot(leader)["making"], PATIENCE)  # or a slow disk lets the log outgrow what is kept
            if snapshot(leader)["made"] >= made + 3:
                break
        assert snapshot(away)["installed"] == 0
        cluster.faults[away.name].clear()
        wait_settled(*cluster.running)
        assert rows(away) == rows(leader)
        assert snapshot(away)["installed"] == 1
        until(lambda: snapshot(leader)["log_base"] >= snapshot(leader)["index"] - 50, PATIENCE)
        until(lambda: len(list(tmp_path.glob(f"{leader.name}/log/*.log"))) <= 3, PATIENCE)


def test_memory_limit_ends_a_backup_that_would_keep_a_replaced_store(tmp_path):
    def outcome(reader, offset):
        return reader.answer(reader.ask(Kind.QUERY, backup_query(offset))).outcome

    config = replace(SHORT_TAIL, snapshot_log_bytes=1_000_000, compaction_tail=0)
    with Cluster(3, tmp_path, config=config, faults=True, memory=TIGHT) as cluster:
        leader = cluster.leader(PATIENCE)
        away = followers(cluster, leader)[0]
        fill(leader, 0, 30, size=100_000)
        applied = wait_settled(*cluster.running)
        away.stop()
        until(lambda: fill(leader, 0, 10, size=100_000) or snapshot(leader)["log_base"] > applied + 10, PATIENCE)
        cluster.faults[away.name].shorten("write", limit=512, path=".part")
        cluster.faults[away.name].slow("write", seconds=0.2, path=".part")
        away.start()
        until(lambda: snapshot(away)["receiving"] and away.status()["store"]["bytes"] > 2 * MIB, PATIENCE)
        with WireClient(away) as reader:
            assert outcome(reader, 0) == DONE
            cluster.faults[away.name].clear()
            until(lambda: snapshot(away)["installed"], PATIENCE)
            assert outcome(reader, 65_536) == OVERLOADED


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_follower_that_was_down_for_a_minute_catches_up_under_full_load(tmp_path):
    stopping = threading.Event()
    batches = [[(b"key/%06d/%04d" % (batch, part), bytes(100)) for part in range(2_000)] for batch in range(250)]

    def write(url, first):
        with quorate.connect(url, timeout=PATIENCE) as client:
            for batch in itertools.cycle(batches[first::2]):
                if stopping.is_set():
                    return
                with suppress(quorate.Indeterminate):
                    client.put_many(batch)

    def is_close_behind():
        *others, returned = cluster.statuses("abc")
        return max(status["commit"] for status in others) - returned["applied"] < STEADY.compaction_tail

    settings = "election_timeout_min_ms=3000", "election_timeout_max_ms=6000", "disk_stall_ms=20000"
    with Served(tmp_path, settings) as cluster:
        cluster.start("abc")
        cluster.settle("abc")
        cluster.stop("c")
        cluster.settle("ab")
        with ThreadPoolExecutor(2) as threads, ExitStack() as stack:
            stack.callback(stopping.set)
            writers = [threads.submit(write, cluster.url, first) for first in range(2)]
            time.sleep(60)
            missed, returned_at = cluster.statuses("a")[0]["commit"], time.monotonic()
            cluster.start("c")
            until(is_close_behind, 300)
            written = cluster.statuses("a")[0]["commit"] - missed
            print(f"missed {missed} entries and {written} more, caught up in {time.monotonic() - returned_at:.1f} s")
            assert not any(writer.done() for writer in writers)
            assert min(missed, written) > 0
        for writer in writers:
            writer.result()
        cluster.settle("abc")
        cluster.verify()


def test_growing_store_triples_between_its_snapshots(tmp_path):
    with Cluster(1, tmp_path, config=replace(STEADY, snapshot_log_bytes=100_000)) as cluster:
        node = cluster.leader(PATIENCE)
        for number in range(60):
            fill(node, number, 1, size=25_000)
            wait_settled(node)
        assert snapshot(node)["made"] == 3  # at about 4, 12 and 36 keys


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
