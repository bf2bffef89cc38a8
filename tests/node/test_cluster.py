"""Three nodes in one process: election, writes and linearizable reads anywhere, failover, restart from disk."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from node.clusters import Cluster, until
from quorate.errors import (
    ConfigError,
    Indeterminate,
    InvalidArgument,
    NodeFailed,
    NoQuorum,
    NotHappened,
    RequestTimeout,
)
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Status


def alone(**options: object) -> NativeNode:
    return NativeNode("a", 1, {1: ("a", "unix:/unused")}, durability="memory", listen=None, **options)  # type: ignore[arg-type]


def test_writes_and_reads_on_every_node() -> None:
    with Cluster() as cluster:
        for node in cluster.nodes.values():
            result = node.execute(commands.put(f"from/{node.name}", node.name))
            assert result.status is Status.OK
            for other in cluster.nodes.values():
                assert other.barrier() >= result.revision
                row = other.reader.get(f"from/{node.name}")
                assert row is not None
                assert (row.value, row.mod_revision) == (node.name.encode(), result.revision)
        assert cluster.leader().status()["connections"]["members"] == 2


def test_writes_continue_after_the_leader_stops(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        for number in range(50):
            leader.execute(commands.put(f"before/{number}", "x"))
        leader.stop()
        with pytest.raises(NodeFailed):
            leader.execute(commands.put("never", "x"))
        survivor = cluster.running[0]

        def written() -> bool:
            # A request that was on its way to the old leader may raise ConnectionLost: its outcome is unknown.
            try:
                survivor.execute(commands.put("after", "x"))
            except Indeterminate:
                return False
            return True

        until(written)
        for node in cluster.running:
            node.barrier()
            assert node.reader.count("before/", "before0") == 50
            assert node.reader.get("never") is None
        leader.start()
        leader.wait_ready()
        assert leader.reader.get("after") is not None


def test_cluster_keeps_its_data_after_a_restart_of_all_nodes(tmp_path: Path) -> None:
    cluster = Cluster(path=tmp_path)
    with cluster:
        cluster.leader()
        pending = [
            node.propose(commands.put(f"{node.name}/{number}", os.urandom(number)), timeout=20.0)
            for number in range(300)
            for node in cluster.nodes.values()
        ]
        for reply in pending:
            reply.wait()
        cluster.nodes["a"].barrier()
        before = cluster.nodes["a"].reader.range()[0]
    assert len(before) == 900
    with cluster:
        for node in cluster.nodes.values():
            node.wait_ready()
            assert node.reader.range()[0] == before


def test_large_values_and_many_concurrent_writes_arrive_complete() -> None:
    with Cluster() as cluster:
        follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
        values = {f"big/{size}": os.urandom(size) for size in (0, 1, 3_000, 65_536, *range(900_000, 900_012))}
        proposals = {key: follower.propose(commands.put(key, value), timeout=30.0) for key, value in values.items()}
        for key, proposal in proposals.items():
            try:
                proposal.wait()
            except Indeterminate, NotHappened:  # an election interrupted it
                follower.execute(commands.put(key, values[key]), timeout=60.0)
        for node in cluster.nodes.values():
            node.barrier()
            assert {key: node.reader.value(key) for key in values} == values


def test_leader_without_a_majority_acknowledges_nothing() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        for node in cluster.nodes.values():
            if node is not leader:
                node.stop()
        # A write that the leader accepts before it notices is unknown. Later writes are refused: they did not happen.
        with pytest.raises((RequestTimeout, NoQuorum)):
            leader.execute(commands.put("a", "1"), timeout=0.2)
        until(lambda: leader.status()["leader"] is None)
        with pytest.raises(NoQuorum):
            leader.execute(commands.put("b", "1"), timeout=1.0)
        with pytest.raises(NoQuorum):
            leader.barrier(timeout=1.0)
        assert leader.reader.get("b") is None


def test_write_that_an_old_leader_could_not_commit_is_never_acknowledged() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        for node in others:
            node.stop()
        pending = leader.propose(commands.put("lost", "1"), timeout=30.0)
        until(lambda: leader.status()["leader"] is None)
        assert not pending.done
        # The other nodes would return without data and could not elect a leader. The write therefore stays pending
        # until it times out or the node stops.
        leader.stop()
        with pytest.raises(NodeFailed) as caught:
            pending.wait()
        assert isinstance(caught.value.outcome, Indeterminate | NotHappened)


def test_many_threads_write_and_read_concurrently() -> None:
    with Cluster() as cluster:
        cluster.leader()
        failures: list[BaseException] = []

        def work(node: NativeNode, number: int) -> None:
            try:
                for _ in range(100):
                    node.execute(commands.increment("counter"), timeout=20.0)
                    assert node.barrier() > 0, _
            except BaseException as error:
                failures.append(error)

        threads = [
            threading.Thread(target=work, args=(node, number)) for node in cluster.nodes.values() for number in range(3)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not failures
        cluster.nodes["a"].barrier()
        assert cluster.nodes["a"].reader.value("counter") == b"900"


def test_node_can_be_started_and_stopped_repeatedly() -> None:
    node = alone()
    with pytest.raises(NodeFailed, match="not running"):
        node.barrier()
    for _ in range(3):
        assert node.start() is node.start()
        node.wait_ready()
        reader = node.reader
        node.execute(commands.put("k", "v"))
        node.stop()
        node.stop()
        assert not node.running
        assert reader.value("k") == b"v", "a reader stays valid after the node has stopped"
    assert repr(node) == "NativeNode('a', id=1, stopped)"


def test_pending_writes_fail_when_the_node_stops(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        for node in cluster.nodes.values():
            if node is not leader:
                node.stop()
        pending = [leader.propose(commands.put("k", "v"), timeout=30.0) for _ in range(10)]
        begin = time.monotonic()
        leader.stop()
        for reply in pending:
            with pytest.raises(NodeFailed) as caught:
                reply.wait()
            assert isinstance(caught.value.outcome, Indeterminate | NotHappened)
        assert time.monotonic() - begin < 10


def test_invalid_command_or_timeout_is_refused() -> None:
    with alone() as node:
        node.wait_ready()
        with pytest.raises(InvalidArgument, match="invalid command"):
            node.execute(commands.put("a", "b")[:-1])
        with pytest.raises(InvalidArgument, match="timeout"):
            node.execute(commands.put("a", "b"), timeout=float("inf"))
        node.execute(commands.put("a", "b"))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"durability": "memory", "data_dir": "x"}, "has no effect"),
        ({}, "data_dir"),
        ({"durability": "memory", "listen": None}, "needs an address to listen on"),
    ],
)
def test_invalid_settings_are_refused(options: dict[str, object], message: str) -> None:
    members = {1: ("a", "127.0.0.1:1"), 2: ("b", "127.0.0.1:2")}
    with pytest.raises(ConfigError, match=message):
        NativeNode("a", 1, members, **options)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="not in members"):
        NativeNode("c", 1, members, durability="memory")


def test_listening_beyond_loopback_needs_permission() -> None:
    node = NativeNode("a", 1, {1: ("a", "0.0.0.0:17999")}, durability="memory")
    with pytest.raises(ConfigError, match="insecure=True"):
        node.start()


def test_nodes_communicate_over_unix_sockets(tmp_path: Path) -> None:
    members = {number: (name, f"unix:{tmp_path}/{name}") for number, name in enumerate("abc", 1)}
    nodes = [NativeNode(name, id, members, durability="memory") for id, (name, _) in members.items()]
    try:
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_ready()
            assert node.execute(commands.put("k", node.name)).status is Status.OK
        second = NativeNode("a", 1, members, durability="memory")
        with pytest.raises(ConfigError, match="already in use"):
            second.start()
    finally:
        for node in nodes:
            node.stop()
    with nodes[0]:
        pass  # a left-over socket file does not prevent a start


def test_ctrl_c_interrupts_a_wait() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        for node in cluster.nodes.values():
            if node is not leader:
                node.stop()
        begin = time.monotonic()
        killer = threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT))
        killer.start()
        with pytest.raises(KeyboardInterrupt):
            leader.execute(commands.put("k", "v"), timeout=60.0)
        assert time.monotonic() - begin < 30


def run(code: str) -> subprocess.CompletedProcess[str]:
    prelude = "import os, sys\nfrom quorate.node.node import NativeNode\nfrom quorate.store import commands\n"
    return subprocess.run([sys.executable, "-c", prelude + code], capture_output=True, text=True, timeout=60)


def test_process_can_exit_without_stopping_its_node(tmp_path: Path) -> None:
    code = f"""
node = NativeNode("a", 1, {{1: ("a", "unix:{tmp_path}/s")}}, data_dir={str(tmp_path / "d")!r}, segment_bytes=65536)
node.start()
print(node.execute(commands.put("k", "v")).revision)
"""
    first = run(code)
    assert (first.returncode, first.stderr) == (0, "")
    second = run(code)
    assert (second.returncode, second.stderr) == (0, "")
    assert int(second.stdout) > int(first.stdout)


def test_forked_child_cannot_use_the_node(tmp_path: Path) -> None:
    done = run(f"""
import socket
node = NativeNode("a", 1, {{1: ("a", "unix:{tmp_path}/s")}}, data_dir={str(tmp_path / "d")!r}, segment_bytes=65536)
node.start()
node.wait_ready()
import warnings; warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
child = os.fork()
if child == 0:
    try:
        node.execute(commands.put("k", "v"))
    except Exception as error:
        print(type(error).__name__, error, flush=True)
    node.stop()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
print(node.execute(commands.put("k", "v")).status.name)
node.stop()
""")
    assert done.stderr == ""
    error, status = done.stdout.splitlines()
    assert error.startswith("NodeFailed this node belongs to process")
    assert status == "OK"
