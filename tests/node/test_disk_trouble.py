"""Disk faults: a failing disk stops only its node, a hanging disk costs the leadership, a full disk refuses writes."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import quorate
from node.clusters import PATIENT, Cluster, until
from quorate.errors import Indeterminate, NodeFailed, NotHappened, Overloaded, StorageError
from quorate.node.node import NativeNode
from quorate.storage import Faults
from quorate.store import commands
from quorate.store.views import SessionEnd


def written(node: NativeNode, key: str) -> bool:
    """Return whether a write was acknowledged, as opposed to refused or unknown."""
    try:
        node.execute(commands.put(key, "x"))
    except Indeterminate, Overloaded:
        return False
    return True


def test_failed_fsync_stops_only_its_node(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, faults=True) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        for number in range(20):
            leader.execute(commands.put(f"before/{number}", "x"))
        cluster.faults[leader.name].fail("sync", error=errno.EIO)
        with pytest.raises(NodeFailed) as caught:
            # The first write may succeed: the two other nodes are a majority and may be faster than this failure.
            until(lambda: leader.execute(commands.put("during", "x")) is None, 30.0)
        assert isinstance(caught.value.__cause__ or caught.value, StorageError)
        assert not leader.running
        assert repr(leader).endswith("failed)")
        with pytest.raises(StorageError, match="EIO"):
            leader.status()
        until(lambda: written(others[0], "after"))
        for node in others:
            node.barrier()
            assert node.reader.count("before/", "before0") == 20
        # The disk works again, and the node starts from its durable data.
        cluster.faults[leader.name].clear()
        leader.start()
        leader.wait_ready()
        assert leader.reader.get("after") is not None


def test_leader_with_a_hanging_disk_is_replaced(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, faults=True) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        leader.execute(commands.put("before", "x"))
        cluster.faults[leader.name].slow("sync", seconds=3.0)
        pending = leader.propose(commands.put("during", "x"), timeout=30.0)
        # The followers make the write durable without the leader's disk.
        pending.wait()
        until(lambda: others[0].status()["leader"] not in (leader.name, None))
        until(lambda: written(others[0], "after"))
        cluster.faults[leader.name].clear()


def test_node_refuses_writes_while_its_disk_is_full(tmp_path: Path) -> None:
    faults = Faults()
    members = {1: ("a", "unix:/unused")}
    node = NativeNode("a", 1, members, data_dir=tmp_path / "a", listen=None, segment_bytes=65536, faults=faults)
    with node:
        node.wait_ready()
        faults.fail("allocate", error=errno.ENOSPC)
        accepted = 0

        def refused() -> bool:
            nonlocal accepted
            try:
                node.execute(commands.put(f"k/{accepted:06}", bytes(4000)), timeout=1.0)
            except Overloaded:
                return True
            except Indeterminate:
                return False
            accepted += 1
            return False

        until(refused, 30.0)
        assert node.status()["disk"]["full"]
        assert node.reader.get("k/000000") is not None, "reads go on"
        faults.clear()
        until(lambda: written(node, "again"), 30.0)
        assert not node.status()["disk"]["full"]


KEYS = 40
"""Keys that are written before the disks become full, and deleted afterwards."""
LONG = replace(PATIENT, snapshot_log_bytes=0)
"""A configuration without snapshots, because a snapshot shortens the log and frees disk space."""


def fill_disks(cluster: Cluster, *names: str) -> None:
    """Leave no room for another log segment on the disks of these nodes."""
    for name in names:
        cluster.faults[name].fail("allocate", error=errno.ENOSPC)


def refused(node: NativeNode, number: int) -> bool:
    """Return whether a write was refused for lack of space, as opposed to accepted or unknown."""
    try:
        node.execute(commands.put(f"k/{number:06}", bytes(8_000)), timeout=2.0)
    except Overloaded as error:
        return "space" in str(error)
    except Indeterminate, NotHappened:
        return False
    return False


def grow_until(node: NativeNode, condition: Callable[[], bool]) -> None:
    numbers = itertools.count()
    until(lambda: condition() or (refused(node, next(numbers)) and condition()), 60.0)


def full(node: NativeNode) -> bool:
    is_full: bool = node.status()["disk"]["full"]
    return is_full


def freed(node: NativeNode, key: str) -> bool:
    try:
        return node.execute(commands.delete(key), timeout=5.0).number == 1
    except Indeterminate, NotHappened:
        return False


def test_cluster_with_full_disks_keeps_its_leader_and_accepts_deletes(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, faults=True, config=LONG) as cluster:
        leader = cluster.leader()
        for number in range(KEYS):
            leader.execute(commands.put(f"old/{number:03}", "x"))
        session = leader.execute(commands.session_open(bytes(range(16)), 60_000)).number
        leader.execute(commands.acquire("lock", session=session, acquisition=1))
        fill_disks(cluster, *cluster.nodes)
        grow_until(leader, lambda: all(full(node) for node in cluster.nodes.values()))
        until(lambda: refused(leader, 999_999), 20.0)
        term = leader.status()["term"]
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        # Both the leader and a follower accept commands that free space and refuse those that need it.
        for number in range(0, KEYS, 2):
            until(lambda number=number: freed(leader, f"old/{number:03}"), 20.0)
            until(lambda number=number: freed(follower, f"old/{number + 1:03}"), 20.0)
        assert refused(follower, 999_999)
        assert leader.execute(commands.session_end(session, SessionEnd.GOODBYE)).status.name == "OK"
        leader.barrier()
        assert leader.reader.count("old/", "old0") == 0
        lock = leader.reader.permit("lock")
        assert lock is not None
        assert lock.held == 0
        assert leader.status()["term"] == term, "the leader does not change"
        # Raft gets both commands in one batch: the first is refused, the second is accepted.
        pair = [leader.propose(commands.put("grows", "x")), leader.propose(commands.delete("old/none"))]
        with pytest.raises(Overloaded, match="space"):
            pair[0].wait()
        pair[1].wait()
        for name in cluster.nodes:
            cluster.faults[name].clear()
        until(lambda: written(follower, "again"), 30.0)
        until(lambda: not any(full(node) for node in cluster.nodes.values()), 30.0)


def test_any_client_can_free_something_on_a_full_disk(tmp_path: Path) -> None:
    with Cluster(1, path=tmp_path, faults=True, config=LONG) as cluster:
        node = cluster.leader()
        url = f"quorate://{node.address}?timeout=20"
        with quorate.connect(url) as client:
            for key in "abcd":
                client.put(key, b"x")
            lock = client.lock("lock")
            lock.acquire()
            fill_disks(cluster, node.name)
            grow_until(node, lambda: full(node))
            until(lambda: refused(node, 999_999), 20.0)
            with pytest.raises(Overloaded, match="space"):
                client.put("refused", b"x", timeout=0.5)
            assert client.delete("a")
            waiting = client.submit(quorate.op.put("waiting", b"x"), timeout=3600)
            assert client.transaction().when(quorate.op.exists("b")).then(quorate.op.delete("b")).commit().succeeded
            with pytest.raises(Overloaded, match="space"):
                waiting.result()
            lock.release()
            with quorate.connect(url) as newcomer:
                assert newcomer.delete("c")
            assert [row.key for row in client.range("a", "e")] == [b"d"]
            assert client.get("refused") is client.get("waiting") is None
            cluster.faults[node.name].clear()
            client.put("again", b"x")


def test_leader_with_a_full_disk_transfers_its_leadership(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, faults=True, config=LONG) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        fill_disks(cluster, leader.name)
        grow_until(others[0], lambda: others[0].status()["leader"] not in (leader.name, None))
        assert full(leader)
        assert leader.running
        # The node with the full disk forwards writes to the new leader and does not become leader again.
        until(lambda: written(leader, "through the full one"), 30.0)
        assert cluster.leader() is not leader
        # Even when the new leader stops, the third node takes over.
        second = cluster.leader()
        third = next(node for node in others if node is not second)
        second.stop()
        until(lambda: third.status()["role"] == "leader", 30.0)
        cluster.faults[leader.name].clear()
        until(lambda: not full(leader), 30.0)
        until(lambda: written(leader, "room again"), 30.0)


def test_leader_refuses_writes_while_the_other_disks_are_full(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, faults=True, config=LONG) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        leader.execute(commands.put("old", "x"))
        fill_disks(cluster, *(node.name for node in others))
        grow_until(leader, lambda: all(full(node) for node in others))
        # Its own disk has room, but it accepts no write that a majority could not store.
        until(lambda: refused(leader, 999_999), 20.0)
        assert not full(leader)
        assert freed(leader, "old")
        for node in others:
            cluster.faults[node.name].clear()
        until(lambda: written(leader, "again"), 30.0)


def test_snapshots_free_log_segments_on_a_full_disk(tmp_path: Path) -> None:
    config = replace(PATIENT, compaction_tail=0)
    with Cluster(1, tmp_path, faults=True, config=config) as cluster:
        node = cluster.leader()
        until(lambda: (tmp_path / "a" / "log" / "reserve").exists())
        fill_disks(cluster, "a")
        # This is more than two segments hold. Each snapshot frees a segment, whose disk blocks are then reused.
        for number in range(700):
            until(lambda number=number: overwritten(node, number), 60.0)
        assert node.status()["snapshot"]["made"] >= 2
        assert len(list((tmp_path / "a" / "log").glob("*.log"))) <= 3


def overwritten(node: NativeNode, number: int) -> bool:
    try:
        node.execute(commands.put(f"k/{number % 4}", bytes(8_000)), timeout=5.0)
    except NotHappened, Indeterminate:
        return False
    return True
