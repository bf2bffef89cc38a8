"""Operations on the directory of a stopped node: check, save, restore and recover. Afterwards the node runs again."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import quorate
from node.clusters import Cluster, until
from quorate.cli import main
from quorate.store import commands

PATIENCE = 60.0


def run(*arguments: object) -> str:
    result = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def serve(path: Path, key: str, *, above: int) -> int:
    """Start the node on its directory, write a key, and stop the node. Return the revision of the write."""
    with Cluster(1, path) as cluster:
        leader = cluster.leader()
        revision = leader.execute(commands.put(key, b"value")).revision
        assert above < revision < 2**53
        assert leader.reader.get("first") is not None
        # Wait for the node's own entries too: it logs its identity early in its term, before or after the write.
        until(lambda: (seen := leader.status())["commit"] == seen["last_index"])
    return revision


def test_node_runs_from_a_restored_backup_and_from_a_recovered_directory(tmp_path: Path) -> None:
    last = serve(tmp_path / "old", "first", above=0)
    run("check", tmp_path / "old" / "a")
    assert "not in the file" not in run("snapshot", "save", tmp_path / "old" / "a", tmp_path / "backup")
    continued = serve(tmp_path / "old", "second", above=last)
    restored = json.loads(
        run("snapshot", "restore", tmp_path / "backup", tmp_path / "new" / "a", "--node", 1, "--name", "a", "--json")
    )
    assert restored["index"] > continued
    continued = serve(tmp_path / "new", "third", above=continued)
    run("recover", "--force-new-cluster", "--yes", tmp_path / "old" / "a")
    serve(tmp_path / "old", "third", above=continued)
    run("check", tmp_path / "old" / "a")
    run("check", tmp_path / "new" / "a")


def test_backup_of_a_killed_node_has_its_last_acknowledged_write(tmp_path: Path) -> None:
    program = (
        "import os, sys, quorate; client = quorate.Node('a', data_dir=sys.argv[1]).start().client(); "
        "[client.increment('count', timeout=60) for _ in range(10)]; os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path / "old"], check=True)
    run("snapshot", "save", tmp_path / "old", tmp_path / "backup")
    run("snapshot", "restore", tmp_path / "backup", tmp_path / "new", "--name", "a")
    with quorate.Node("a", data_dir=tmp_path / "new") as node, node.client() as client:
        assert client.increment("count", timeout=PATIENCE) == 11


def test_recovered_cluster_accepts_new_members(tmp_path: Path) -> None:
    members = {"a": f"unix:{tmp_path}/a.sock"}
    joining = f"unix:{tmp_path}/b.sock"
    with quorate.Node("a", data_dir=tmp_path / "a", members=members) as node:
        node.wait_ready(PATIENCE)
        node.client().put("first", b"value")
    run("recover", "--force-new-cluster", "--yes", tmp_path / "a")
    with (
        quorate.Node("a", data_dir=tmp_path / "a", members=members) as node,
        quorate.Node("b", data_dir=tmp_path / "b", join=members["a"], listen=joining) as other,
    ):
        node.wait_ready(PATIENCE)
        node.client().add_member("b", joining, promote=True, timeout=PATIENCE)
        other.wait_ready(PATIENCE)
        row = other.client().get("first", consistency="local")
        assert row is not None
        assert row.value == b"value"


@pytest.mark.parametrize("by_name", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_cluster_of_three_starts_from_a_backup(tmp_path: Path, by_name: bool) -> None:
    """The restore command accepts members by name, or by id and without a name."""
    with quorate.Node("a", data_dir=tmp_path / "old") as node:
        node.wait_ready(PATIENCE)
        node.client().put("first", b"value")
    run("snapshot", "save", tmp_path / "old", tmp_path / "backup")
    members = {name: f"unix:{tmp_path}/{name}.sock" for name in "abc"}
    for id, name in enumerate(members, 1):
        identity = ("--name", name, "--members", "a,b,c") if by_name else ("--node", id, "--members", "1,2,3")
        run("snapshot", "restore", tmp_path / "backup", tmp_path / name, *identity)
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(quorate.Node(name, data_dir=tmp_path / name, members=members)) for name in members]
        for node in nodes:
            node.wait_ready(PATIENCE)
            row = node.client().get("first", consistency="local")
            assert row is not None
            assert row.value == b"value"
        assert {member.name: member.address for member in nodes[0].client().members(timeout=PATIENCE)} == members


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("backup")
    serve(folder, "first", above=0)
    run("snapshot", "save", folder / "a", folder / "backup")
    return folder / "backup"


def test_revisions_grow_with_each_restore_of_any_backup(backup: Path, tmp_path: Path) -> None:
    newer = tmp_path / "newer"
    revision = 0
    for number, file in enumerate([backup, backup, newer, newer, backup]):
        folder = tmp_path / str(number)
        run("snapshot", "restore", file, folder / "a", "--name", "a")
        revision = serve(folder, "key", above=revision)
        if number == 0:
            run("snapshot", "save", folder / "a", newer)


def test_revisions_grow_with_each_restore_of_a_fixed_list(backup: Path, tmp_path: Path) -> None:
    revision = 0
    for folder in tmp_path / "once", tmp_path / "twice":
        for name in "abc":
            run("snapshot", "restore", backup, folder / name, "--name", name, "--members", "a,b,c")
        with Cluster(3, folder) as cluster:
            assert cluster.leader().barrier(timeout=PATIENCE) > revision
            revision = cluster.leader().execute(commands.put("key", b""), timeout=PATIENCE).revision


def test_member_of_an_earlier_restore_does_not_replace_a_later_one(backup: Path, tmp_path: Path) -> None:
    def restore(names: str) -> None:
        for name in names:
            shutil.rmtree(tmp_path / "new" / name, ignore_errors=True)
            run("snapshot", "restore", backup, tmp_path / "new" / name, "--name", name, "--members", "a,b,c")

    restore("abc")
    with Cluster(3, tmp_path / "new") as cluster:
        cluster.leader().execute(commands.put("earlier", b""), timeout=PATIENCE)
        until(lambda: cluster.nodes["c"].reader.get("earlier"), PATIENCE)
        cluster.nodes["c"].stop()
        revision = max(cluster.leader().execute(commands.put("key", b""), timeout=PATIENCE).revision for _ in range(9))
    restore("ab")
    a, b, c = cluster.nodes.values()
    with a, b, quorate.connect(f"quorate://{a.address}", timeout=PATIENCE) as client, contextlib.ExitStack() as stack:
        assert client.put("key", b"") > revision
        stack.enter_context(c)  # if it came before their election, it would refuse them as members that lost their data
        until(lambda: c.status()["connections"]["connected"] + c.status()["connections"]["accepted"], PATIENCE)
        assert client.put("key", b"") > revision
        assert client.get("earlier") is None


def test_members_form_one_cluster_only_with_the_same_list(backup: Path, tmp_path: Path) -> None:
    def restore(name: str, members: str) -> str:
        options = "--name", name, "--members", members, "--json"
        return json.loads(run("snapshot", "restore", backup, tmp_path / name, *options))["cluster"]

    assert restore("a", "a,b,c") == restore("b", "a,b,c") != restore("c", "a,c")


def test_clock_behind_the_backup_causes_a_warning(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("quorate.store.revisions.time", SimpleNamespace(time=lambda: 0.0))
    run("snapshot", "restore", backup, tmp_path, "--name=a")
    assert "check the clock" in caplog.text


@pytest.mark.parametrize("keeps_id", [False, True])
def test_watch_from_before_a_restore_raises_compacted(backup: Path, tmp_path: Path, keeps_id: bool) -> None:
    address = f"unix:{tmp_path}/a.sock"

    def restored(folder: str) -> quorate.Node:
        cluster = ["--cluster", "5f" * 16] if keeps_id else []
        run("snapshot", "restore", backup, tmp_path / folder, "--name", "a", *cluster)
        return quorate.Node("a", data_dir=tmp_path / folder, members={"a": address})

    with quorate.connect(address, timeout=PATIENCE) as client:
        with restored("once"):
            watch = client.watch("key")
        with restored("twice"), quorate.connect(address, timeout=PATIENCE) as new_client:
            for _ in range(10):
                new_client.put("key", b"value")
            with pytest.raises(quorate.Compacted):
                watch.next(PATIENCE)
            with pytest.raises(quorate.Compacted):
                new_client.watch("key", revision=watch.revision).next(PATIENCE)
            if not keeps_id:
                with pytest.raises(quorate.NoQuorum, match=r"the cluster was replaced.*create a new client"):
                    client.get("key", timeout=0.1)
