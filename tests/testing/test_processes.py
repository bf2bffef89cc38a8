"""``ProcessCluster``: clusters of real nodes that a test can kill, pause and restart."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

import pytest

from node.clusters import until
from quorate.errors import ConfigError, InvalidArgument, NodeFailed, NoQuorum, RequestTimeout
from quorate.testing import ProcessCluster

pytest_plugins = ["quorate.testing.fixtures"]


def test_a_killed_leader_is_replaced_and_can_restart(quorate_cluster: ProcessCluster) -> None:
    cluster = quorate_cluster
    assert cluster.names == cluster.running == ("a", "b", "c")
    leader = cluster.leader()
    status = cluster.status(leader)
    assert (status["role"], status["leader"], status["durability"]) == ("leader", leader, "fsync")
    assert cluster.url == f"quorate://{','.join(cluster.members.values())}"
    cluster.kill(leader)
    assert cluster.leader(30) != leader
    with pytest.raises(NodeFailed, match="not running"):
        cluster.status(leader)
    assert f"{leader}: stopped" in repr(cluster)
    cluster.restart(leader)
    cluster.wait_ready(60)
    assert cluster.running == ("a", "b", "c")
    assert cluster.status(leader)["role"] in ("follower", "leader")


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs /proc")
def test_pause_returns_when_every_thread_has_stopped() -> None:
    with ProcessCluster(1, durability="memory") as cluster:
        for _ in range(20):
            cluster.pause("a")
            threads = Path(f"/proc/{cluster.pid('a')}/task").iterdir()
            states = {(thread / "stat").read_text().rpartition(")")[2].split()[0] for thread in threads}
            assert states == {"T"}
            cluster.pause("a")  # again, which changes nothing
            cluster.resume("a")


def test_program_can_still_wait_for_a_paused_node_itself() -> None:
    with ProcessCluster(1, durability="memory") as cluster:
        cluster.pause("a")
        changed, status = os.waitpid(cluster.pid("a"), os.WUNTRACED | os.WNOHANG)
        assert changed == cluster.pid("a")
        assert os.WIFSTOPPED(status)
        cluster.resume("a")


def test_a_paused_node_loses_the_leadership_and_its_status() -> None:
    with ProcessCluster() as cluster:
        leader = cluster.leader()
        cluster.pause(leader)
        assert cluster.leader(30) != leader
        with pytest.raises(NodeFailed, match="paused"):
            cluster.status(leader)
        assert leader not in cluster.running
        cluster.resume(leader)
        assert until(lambda: cluster.status(leader)["role"] == "follower", 30)
        cluster.stop_node(leader)
        others = [name for name in cluster.names if name != leader]
        cluster.kill(others[0])
        assert cluster.running == (others[1],)
        with pytest.raises(NoQuorum):
            cluster.wait_ready(0.3)
        until(lambda: cluster.status(others[1])["role"] != "leader", 30)
        with pytest.raises(NoQuorum):
            cluster.leader(0.1)


def test_no_process_port_or_temporary_directory_is_left(tmp_path: Path) -> None:
    cluster = ProcessCluster(["x"], directory=tmp_path)
    with cluster:
        assert cluster.leader() == "x"
        process = cluster._nodes["x"].child.process
        assert process is not None
        number = process.pid
        directory = tmp_path / "x"
        assert directory.is_dir()
        address = cluster.members["x"].rsplit(":", 1)
    cluster.stop()
    with pytest.raises(ProcessLookupError):
        os.kill(number, 0)
    with socket.socket() as probe:
        assert probe.connect_ex((address[0], int(address[1]))) != 0
    with ProcessCluster(["x"], durability="memory") as cluster:
        temporary = cluster._directory
        assert temporary is None
        with pytest.raises(ConfigError, match="cannot restart as the same member"):
            cluster.restart("x")
    with ProcessCluster(["x"]) as cluster:
        temporary = cluster._directory
        assert temporary is not None
        assert temporary.is_dir()
    assert not temporary.exists()


def test_a_node_ends_with_its_parent() -> None:
    with ProcessCluster(["x"]) as cluster:
        process = cluster._nodes["x"].child.process
        assert process is not None
        assert process.stdin is not None
        process.stdin.close()
        process.wait(30)


def test_a_late_reply_is_not_taken_for_the_next_one() -> None:
    with ProcessCluster(["x"]) as cluster:
        child = cluster._nodes["x"].child
        process = child.process
        assert process is not None
        process.send_signal(signal.SIGSTOP)
        with pytest.raises(RequestTimeout):
            child.ask({"command": "ready", "timeout": 1.0}, 0.01)
        process.send_signal(signal.SIGCONT)
        assert cluster.status("x")["role"] == "leader"


@pytest.mark.parametrize("nodes", [0, 99, [], ["a", "a"]])
def test_invalid_nodes_are_refused(nodes: object) -> None:
    with pytest.raises(InvalidArgument, match="nodes"):
        ProcessCluster(nodes)  # type: ignore[arg-type]


def test_a_cluster_that_is_not_running_has_no_nodes() -> None:
    cluster = ProcessCluster()
    with pytest.raises(InvalidArgument, match="not running"):
        cluster.kill("a")


def test_the_error_of_a_node_that_cannot_start_is_raised(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"not a directory")
    with pytest.raises(NodeFailed, match="node x: "):
        ProcessCluster(["x"], directory=tmp_path).start()
