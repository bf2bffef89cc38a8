"""Replicas while processes die or fork, and while the cluster is down or goes back in time."""

from __future__ import annotations

import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import quorate
from api.faces import url_of
from polling import until
from quorate.client.rollback import HistoryMark
from quorate.testing import ProcessCluster
from quorate.testing.processes import reserve_port
from replicated.objects import Stock, compact, latest, stored


def python(*arguments: Any) -> None:
    command = [sys.executable, *map(str, arguments)]
    result = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "name", ["kill_the_writer_at_each_step", "fork_with_an_open_replica", "interrupt_calls", "call_in_signal_handlers"]
)
def test_program(one_node: Any, name: str) -> None:
    python("-m", "replicated.programs", name, url_of(one_node))


def test_replica_is_stale_and_readable_without_a_leader() -> None:
    with ProcessCluster(2) as cluster, cluster.client().replicated("stock", Stock, timeout=60) as replica:
        replica.call(Stock.add, "pen")
        (follower,) = set(cluster.names) - {cluster.leader()}
        cluster.kill(follower)
        until(lambda: replica.stale)
        with replica.read() as stock:
            assert stock.counts == {"pen": 1}
        cluster.restart(follower)
        until(lambda: not replica.stale)
        assert replica.call(Stock.add, "pen") == 2


@pytest.mark.parametrize("is_embedded", [True, False])
def test_rollback_stops_only_the_replicas_that_have_applied_lost_commands(tmp_path: Path, is_embedded: bool) -> None:
    with (
        reserve_port() as port,
        quorate.Node("a", data_dir=tmp_path / "a", members={"a": f"127.0.0.1:{port.getsockname()[1]}"}) as node,
        node.client() if is_embedded else quorate.connect(url_of(node)) as client,
        client.replicated("stock", Stock, timeout=60) as changed,
        client.replicated("other", Stock, timeout=60) as unchanged,
    ):
        assert changed.call(Stock.add, "pen") == unchanged.call(Stock.add, "pen") == 1
        node.stop()
        until(lambda: changed.stale)
        shutil.copytree(tmp_path / "a", tmp_path / "copy")
        node.start()
        for _ in range(30):
            changed.call(Stock.add, "pen")
        node.stop()
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "copy").rename(tmp_path / "a")
        node.start()

        until(lambda: "stopped" in repr(changed))
        with pytest.raises(quorate.ReplicaStopped, match="went back in time"), changed.read():
            pass
        assert stored(client).counts == latest(unchanged).counts == {"pen": 1}
        assert unchanged.call(Stock.add, "pen") == 2


@pytest.mark.parametrize("is_noticed", [True, False])
def test_snapshot_of_a_new_history_does_not_hide_a_rollback(tmp_path: Path, is_noticed: bool) -> None:
    with (
        quorate.Node("a", data_dir=tmp_path / "a") as node,
        node.client() as client,
        client.replicated("stock", Stock, timeout=60) as replica,
    ):
        node.stop()
        shutil.copytree(tmp_path / "a", tmp_path / "copy")
        node.start()
        replica.call(Stock.note, "lost" * (1 if is_noticed else 1000))  # the new log will be shorter than the long note
        for _ in range(30):
            client.put("other", b"")

        follower, may_load = replica._follower, threading.Event()
        read_log = follower.storage.read_log
        follower.storage.read_log = lambda: may_load.wait(60) and read_log()  # as if its process were paused
        node.stop()
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "copy").rename(tmp_path / "a")
        node.start()
        with client.replicated("stock", Stock, timeout=60) as writer:
            for _ in range(2):
                writer.call(Stock.add, "pen")
        compact(client)
        if not is_noticed:
            follower._mark = HistoryMark(None)
        may_load.set()
        with pytest.raises(quorate.ReplicaStopped, match="went back in time"):
            latest(replica)


def test_backup_contains_the_object(tmp_path: Path) -> None:
    with reserve_port() as port:
        address = f"127.0.0.1:{port.getsockname()[1]}"
        with quorate.Node("a", data_dir=tmp_path / "old", members={"a": address}) as node, node.client() as client:
            for text in "abcdef":
                with client.replicated("stock", Stock, timeout=60) as replica:
                    replica.call(Stock.note, text)
                if text == "b":
                    compact(client)
            python("-m", "quorate", "snapshot", "save", tmp_path / "backup", "--url", url_of(node))
        options = ["--name", "a", "--members", "a", tmp_path / "new"]
        python("-m", "quorate", "snapshot", "restore", tmp_path / "backup", *options)
        with quorate.Node("a", data_dir=tmp_path / "new", members={"a": address}) as node, node.client() as client:
            assert client.replicated("stock", Stock, timeout=60).call(Stock.note, "g") == 7
            assert stored(client).notes == list("abcdefg")
