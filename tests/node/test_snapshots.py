"""Snapshots of running nodes: the log stays short, lagging nodes catch up, and killed nodes lose nothing."""

from __future__ import annotations

import contextlib
import errno
import json
import socket
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.clusters import Cluster, free_sockets, members_of, until
from node.test_processes import Process, leader_of
from quorate.config import RaftConfig
from quorate.engine._engine import PendingReply
from quorate.errors import QuorateError
from quorate.node.node import NativeNode
from quorate.raft import COMMAND, CONFIGURATION
from quorate.storage import Storage
from quorate.store import Store, commands

SETTINGS = {"snapshot_log_bytes": 200_000, "compaction_tail": 50, "snapshot_chunk_bytes": 16_384}
EAGER = RaftConfig(election_timeout_min_ms=300, election_timeout_max_ms=600, **SETTINGS)
PATIENCE = 20.0


def fill(node: NativeNode, first: int, count: int, *, keys: int = 1_000_000, size: int = 500) -> None:
    """Write ``count`` values, and repeat those that an election refused."""
    proposals = []
    for number in range(first, first + count):
        command = commands.put(f"key-{number % keys:06}", f"{number}:".encode() + bytes(size))
        proposals.append((command, node.propose(command, timeout=PATIENCE)))
    for command, pending in proposals:
        if not was_applied(pending):
            until(lambda command=command: written(node, command), PATIENCE)


def was_applied(pending: PendingReply) -> bool:
    try:
        pending.wait()
    except QuorateError:
        return False
    return True


def written(node: NativeNode, command: bytes) -> bool:
    try:
        node.execute(command)
    except QuorateError:
        return False
    return True


def snapshot(node: NativeNode) -> dict[str, Any]:
    status: dict[str, Any] = node.status()["snapshot"]
    return status


def has_compacted(seen: dict[str, Any], index: int) -> bool:
    """Return whether the node has removed the entry after ``index`` from its log."""
    return bool(seen["snapshot"]["log_base"] > index)


def is_snapshot_due(node: NativeNode) -> bool:
    status = node.status()
    last = status["snapshot"]
    expected_bytes = max(last["bytes"], min(status["store"]["bytes"] // 4 * 3, 2 * last["bytes"]))
    return bool(last["making"] or last["log_bytes"] >= max(SETTINGS["snapshot_log_bytes"], expected_bytes))


def wait_settled(*nodes: NativeNode) -> int:
    """Wait until all nodes have applied the same entries, and no snapshot is in progress."""

    def same() -> int:
        seen = [node.status() for node in nodes]
        applied = {status["applied"] for status in seen} | {status["last_index"] for status in seen}
        busy = any(status["snapshot"]["making"] or status["snapshot"]["receiving"] for status in seen)
        return 0 if busy or len(applied) > 1 else applied.pop()

    return until(same, PATIENCE)


def state_at(path: Path, upto: int) -> bytes:
    """Rebuild the state of a directory at an index, from its snapshot and log."""
    with Storage(path, create=False) as storage:
        chunks = list(storage.content())
        store = Store.restore(chunks) if chunks else Store()
        for index, term, kind, data in storage.entries():
            if store.applied_index < index <= upto:
                if kind == COMMAND:
                    store.apply(index, term, data)
                elif kind == CONFIGURATION:
                    store.configure(index, term, data)
                else:
                    store.skip(index, term)
    assert store.applied_index == upto
    return b"".join(store.snapshot())


def assert_alike(cluster: Cluster, path: Path) -> None:
    upto = wait_settled(*cluster.running)
    for node in cluster.nodes.values():
        node.stop()
    states = [state_at(path / name, upto) for name in cluster.nodes]
    assert states[0] == states[1] == states[2]


def files(path: Path, pattern: str) -> list[str]:
    return sorted(match.name for match in path.glob(pattern))


class Gateway:
    """A proxy in front of a node. While it is shut, it accepts no connections and has closed the earlier ones."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.behind = 0
        self.open = True
        self.cuts = 0
        self.lock = threading.Lock()
        self.pairs: list[tuple[socket.socket, socket.socket]] = []
        threading.Thread(target=self.take, daemon=True).start()

    def take(self) -> None:
        while True:
            try:
                outside, _ = self.listener.accept()
            except OSError:
                return
            try:
                inside = socket.create_connection(("127.0.0.1", self.behind))
            except OSError:
                outside.close()
                continue
            with self.lock:
                if self.open:
                    self.pairs.append((outside, inside))
                    for pair in ((outside, inside), (inside, outside)):
                        threading.Thread(target=self.carry, args=pair, daemon=True).start()
                    continue
            outside.close()
            inside.close()

    def carry(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        for connection in (source, target):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        with self.lock:
            self.cuts += len(self.pairs)
            for connection in [one for pair in self.pairs for one in pair]:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
                connection.close()
            self.pairs.clear()

    def shut(self) -> None:
        self.open = False
        self.cut()

    def close(self) -> None:
        self.shut()
        self.listener.close()


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    proxy = Gateway()
    yield proxy
    proxy.close()


def put_behind_gateway(cluster: Cluster, name: str, gateway: Gateway) -> NativeNode:
    """Let the other nodes reach this node only through the gateway. Call this before the cluster starts."""
    node = cluster.nodes[name]
    assert isinstance(node._listen, socket.socket)
    gateway.behind = node._listen.getsockname()[1]
    changed = {
        id: (member, gateway.address if member == name else str(at)) for id, (member, at) in node.first_members.items()
    }
    for other in list(cluster.nodes.values()):
        cluster.nodes[other.name] = NativeNode(
            other.name, other.id, changed, data_dir=other.data_dir, durability=other.durability, listen=other._listen,
            config=other.config, segment_bytes=other._segment_bytes, faults=other._faults,
        )  # fmt: skip
    return cluster.nodes[name]


def test_log_stays_short_under_load_and_all_nodes_have_the_same_state(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, config=EAGER) as cluster:
        leader = cluster.leader()
        for part in range(20):
            fill(leader, part * 300, 300, keys=200)
        wait_settled(*cluster.nodes.values())
        for node in cluster.nodes.values():

            def short(node: NativeNode = node) -> bool:
                seen = node.status()  # 3.5 MB and 6,000 entries were written
                return seen["snapshot"]["log_bytes"] < 600_000 and seen["memory"]["log_entries"] < 2_000

            until(short, PATIENCE)
            seen = snapshot(node)
            assert seen["made"] >= 1
            assert (seen["failed"], seen["trouble"]) == (0, None)
            # 3.5 MB went through segments of 1 MiB.
            until(lambda name=node.name: len(files(tmp_path / name, "log/*.log")) <= 2, PATIENCE)
            assert len(files(tmp_path / node.name, "snapshots/*.snap")) == 1
        assert_alike(cluster, tmp_path)
        assert files(tmp_path, "*/snapshots/*.part") == []


def test_node_starts_from_its_snapshot_and_later_log_entries(tmp_path: Path) -> None:
    config = replace(EAGER, compaction_tail=100)
    with Cluster(1, tmp_path, config=config) as cluster:
        node = cluster.leader()
        fill(node, 0, 1_000)
        until(lambda: snapshot(node)["made"] >= 1, PATIENCE)
        fill(node, 1_000, 100)
        upto = wait_settled(node)
        index = snapshot(node)["index"]
        before = {row.key: row.value for row in node.reader.range(limit=2_000)[0]}
        assert len(before) == 1_100
        node.stop()
        state = state_at(tmp_path / "a", upto)
        (tmp_path / "a" / "snapshots" / "0000000000000009-0000000000000001.part").write_bytes(b"of a killed process")
        node.start()
        node.wait_ready(PATIENCE)
        assert {row.key: row.value for row in node.reader.range(limit=2_000)[0]} == before
        assert snapshot(node)["index"] >= index
        assert node.status()["memory"]["log_entries"] >= 100, "the end of the log was not loaded"
        assert files(tmp_path, "a/snapshots/*.part") == []
        node.stop()
        assert state_at(tmp_path / "a", upto) == state


def test_lagging_node_installs_a_snapshot_in_one_step(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, config=EAGER) as cluster:
        leader = cluster.leader()
        lagging = next(node for node in cluster.nodes.values() if node is not leader)
        fill(leader, 0, 100)
        index = wait_settled(*cluster.nodes.values())
        lagging.stop()
        fill(leader, 100, 2_000)
        until(lambda: has_compacted(leader.status(), index), PATIENCE)
        running = [node for node in cluster.nodes.values() if node is not lagging]
        wait_settled(*running)
        until(lambda: not any(is_snapshot_due(node) for node in running), PATIENCE)  # or it would install that one too
        first_index = min(snapshot(node)["index"] for node in running)
        lagging.start()
        reader = lagging.reader
        seen = set()
        while (count := reader.count("key-", "key.")) < 2_100:
            seen.add(count)
        assert reader.get("key-002099") is not None
        wait_settled(*cluster.nodes.values())
        snapshot_status = snapshot(lagging)
        assert snapshot_status["installed"] == 1
        entries_without_key = lagging.status()["applied"] - 2_100
        assert not [count for count in seen if 100 < count < first_index - entries_without_key]
        assert snapshot_status["chunks_received"] > 20, "in many pieces"
        assert len(files(tmp_path / lagging.name, "snapshots/*.snap")) == 1
        until(lambda: snapshot(leader)["chunks_sent"] >= snapshot_status["chunks_received"], PATIENCE)
        # The node takes part again, and it can restart from the installed snapshot.
        lagging.stop()
        lagging.start()
        lagging.wait_ready(PATIENCE)
        assert lagging.reader.count("key-", "key.") == 2_100
        fill(lagging, 2_100, 10)
        assert_alike(cluster, tmp_path)


def test_node_that_joins_after_compaction_gets_a_snapshot(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, config=EAGER) as cluster:
        leader = cluster.leader()
        fill(leader, 0, 1500)
        until(lambda: has_compacted(leader.status(), 1), PATIENCE)
        own = free_sockets(1)[0]
        address = f"127.0.0.1:{own.getsockname()[1]}"
        seeds = [str(at) for _, at in leader.first_members.values()]
        storage: dict[str, Any] = {"data_dir": tmp_path / "d", "segment_bytes": 1 << 20}
        new = cluster.nodes["d"] = NativeNode("d", None, {}, join=seeds, listen=own, config=EAGER, **storage)
        new.start()
        assert leader.add_member("d", address, timeout=60.0).role == "voter"
        assert snapshot(new)["installed"] >= 1
        # The new node returns data that only the snapshot contains, and its vote counts when another node stops.
        new.barrier(timeout=PATIENCE)
        assert new.reader.get("key-000000") is not None
        next(node for node in cluster.running if node is not leader and node is not new).stop()
        until(lambda: written(new, commands.put("after", "x")), PATIENCE)


def test_node_that_missed_few_entries_gets_no_snapshot(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, config=replace(EAGER, compaction_tail=1_000)) as cluster:
        leader = cluster.leader()
        fill(leader, 0, 1_500, keys=100)
        lagging = next(node for node in cluster.nodes.values() if node is not leader)
        wait_settled(*cluster.nodes.values())
        lagging.stop()
        fill(leader, 1_500, 600, keys=100)
        until(lambda: snapshot(leader)["index"] > 1_500, PATIENCE)
        lagging.start()
        wait_settled(*cluster.nodes.values())
        assert (snapshot(lagging)["installed"], snapshot(leader)["chunks_sent"]) == (0, 0)


def test_snapshot_transfer_resumes_after_a_broken_connection(tmp_path: Path, gateway: Gateway) -> None:
    # Another leader or a newer snapshot would begin the transfer again.
    config = replace(EAGER, election_timeout_min_ms=2000, election_timeout_max_ms=3000)
    cluster = Cluster(path=tmp_path, config=config, faults=True)
    lagging = put_behind_gateway(cluster, "c", gateway)
    with cluster:
        lagging.wait_ready(PATIENCE)
        leader = cluster.leader()
        if leader is lagging:
            # The node behind the gateway must not lead.
            lagging.stop()
            leader = cluster.leader()
            lagging.start()
        index = wait_settled(*cluster.nodes.values())
        gateway.shut()
        fill(leader, 0, 2_000)
        until(lambda: has_compacted(leader.status(), index), PATIENCE)
        wait_settled(cluster.nodes["a"], cluster.nodes["b"])
        until(lambda: not is_snapshot_due(leader), PATIENCE)
        term = leader.status()["term"]
        cluster.faults["c"].slow("write", seconds=0.02, path=".part")
        gateway.open = True
        until(lambda: snapshot(lagging)["chunks_received"] >= 3, PATIENCE)
        first = snapshot(lagging)["chunks_received"]
        gateway.cut()
        until(lambda: snapshot(lagging)["installed"] == 1, PATIENCE)
        assert gateway.cuts > 0
        wait_settled(*cluster.nodes.values())
        snapshot_status = snapshot(lagging)
        # No chunk came twice, so the second connection continued where the first one ended.
        pieces = -(-snapshot_status["bytes"] // EAGER.snapshot_chunk_bytes)
        assert snapshot_status["chunks_received"] == pieces > first, f"terms {term} to {leader.status()['term']}"
        assert_alike(cluster, tmp_path)


def test_nodes_without_a_disk_send_snapshots_too(gateway: Gateway) -> None:
    cluster = Cluster(config=EAGER)
    lagging = put_behind_gateway(cluster, "c", gateway)
    with cluster:
        lagging.wait_ready(PATIENCE)
        gateway.shut()
        others = [cluster.nodes[name] for name in "ab"]
        leader = until(lambda: next((node for node in others if node.status()["role"] == "leader"), None), PATIENCE)
        fill(leader, 0, 2_000)
        until(lambda: has_compacted(leader.status(), 50), PATIENCE)
        gateway.open = True
        until(lambda: snapshot(lagging)["installed"] >= 1, PATIENCE)
        wait_settled(*cluster.nodes.values())
        assert lagging.reader.count("key-", "key.") == 2_000
        # A node that lost its data counts as a new one, and gets nothing until it is removed and added again.
        others[0].stop()
        others[0].start()
        fill_lead = until(
            lambda: next((node for node in (others[1], lagging) if node.status()["role"] == "leader"), None), PATIENCE
        )
        fill(fill_lead, 2_000, 500)
        assert snapshot(others[0])["installed"] == 0
        assert others[0].reader.count("key-", "key.") == 0


def test_full_disk_prevents_only_the_snapshot(tmp_path: Path) -> None:
    with Cluster(1, tmp_path, config=EAGER, faults=True) as cluster:
        node = cluster.leader()
        cluster.faults["a"].fail("write", error=errno.ENOSPC, path=".part")
        fill(node, 0, 1_000)
        until(lambda: snapshot(node)["failed"] >= 1, PATIENCE)
        assert "ENOSPC" in snapshot(node)["trouble"]
        assert snapshot(node)["made"] == 0
        assert files(tmp_path, "a/snapshots/*") == []
        fill(node, 1_000, 10)
        cluster.faults["a"].clear()
        until(lambda: snapshot(node)["made"] >= 1, PATIENCE)
        assert node.running


@pytest.mark.slow
def test_snapshot_is_sent_again_after_a_disk_failure(tmp_path: Path) -> None:
    with Cluster(path=tmp_path, config=EAGER, faults=True) as cluster:
        leader = cluster.leader()
        lagging = next(node for node in cluster.nodes.values() if node is not leader)
        lagging.stop()
        fill(leader, 0, 2_000)
        until(lambda: has_compacted(leader.status(), 50), PATIENCE)
        wait_settled(*(node for node in cluster.nodes.values() if node is not lagging))  # or a second snapshot follows
        cluster.faults[lagging.name].fail("write", error=errno.EIO, path=".part", first=5, times=1)
        cluster.faults[lagging.name].fail("fsync", error=errno.EIO, path=".part", times=1)
        lagging.start()
        until(lambda: snapshot(lagging)["installed"] == 1, 2 * PATIENCE)
        assert snapshot(lagging)["failed"] == 2
        assert_alike(cluster, tmp_path)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[dict[str, Process]]:
    sockets = free_sockets(3)
    members = members_of(f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
    for listener in sockets:
        listener.close()
    running: dict[str, Process] = {}
    try:
        for id, (name, _) in members.items():
            running[name] = Process(name, id, members, tmp_path, json.dumps(SETTINGS))
        yield running
    finally:
        for process in running.values():
            process.end()


@pytest.mark.slow
@pytest.mark.parametrize("killed_role", ["sender", "receiver"])
def test_killed_sender_or_receiver_does_not_prevent_a_snapshot_transfer(
    processes: dict[str, Process], killed_role: str
) -> None:
    leader = leader_of(processes)
    lagging = next(name for name in processes if name != leader)
    third = next(name for name in processes if name not in (leader, lagging))
    processes[lagging].kill()
    for part in range(4):
        until(lambda part=part: isinstance(processes[leader].order("put_many", part * 500, 500, 600), int), PATIENCE)
    for member in (leader, third):
        until(lambda name=member: has_compacted(processes[name].order("status"), 50), PATIENCE)
    processes[lagging].start()
    processes[lagging].order("slow", "write", 0.05, ".part")
    receiving = until(
        lambda: (seen := processes[lagging].order("status")["snapshot"])["chunks_received"] >= 3 and seen, PATIENCE
    )
    victim = leader if killed_role == "sender" else lagging
    processes[victim].kill()
    if killed_role == "sender":
        assert receiving["installed"] == 0
        processes[lagging].order("quick")
        until(lambda: processes[third].order("status")["leader"] not in (leader, None), PATIENCE)
    processes[victim].start()
    until(lambda: processes[lagging].order("status")["snapshot"]["installed"] >= 1, PATIENCE)
    until(lambda: isinstance(processes[lagging].order("put", "last", "one"), int), PATIENCE)
    contents = [process.order("content") for process in processes.values()]
    assert contents[0] == contents[1] == contents[2]
    assert len(contents[0]) == 2_001
