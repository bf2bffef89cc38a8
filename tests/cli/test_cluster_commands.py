"""`quorate status`, `members`, `transfer` and the key commands against clusters with and without a quorum."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
from cli.running import Command
from node.clusters import Cluster, free_sockets, until
from quorate.cli import main
from quorate.testing import ProcessCluster

PATIENT = ("--timeout", "40")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(directory=tmp_path_factory.mktemp("cluster") / "quorate") as cluster:
        cluster.wait_ready(30.0)
        yield cluster


def run(url: str, *arguments: str, code: int = 0) -> Result:
    result = CliRunner().invoke(main, [*arguments, *PATIENT], env={"QUORATE_URL": url})
    assert result.exit_code == code, result.output
    assert "Traceback" not in result.output
    return result


def run_json(url: str, *arguments: str, code: int = 0) -> Any:
    return json.loads(run(url, *arguments, "--json", code=code).stdout)


def test_keys_are_written_read_and_deleted(cluster: ProcessCluster) -> None:
    revision = int(run(cluster.url, "put", "greeting", "hello").stdout)
    assert run(cluster.url, "get", "greeting").stdout == "hello"
    assert run_json(cluster.url, "range", "--prefix", "greet")["keys"][0]["mod_revision"] == revision
    lines = run(cluster.url, "watch", "greeting", "--revision", str(revision - 1), "--count", "1").stdout
    assert lines == f"{revision} put greeting = hello\n"
    assert run(cluster.url, "delete", "greeting").stdout == "1\n"


def test_status_shows_every_member(cluster: ProcessCluster) -> None:
    members = run_json(cluster.url, "status")["members"]
    assert sorted(member["name"] for member in members) == ["a", "b", "c"]
    assert {member["address"] for member in members} == set(cluster.members.values())
    leader = next(member for member in members if member["role"] == "leader")
    assert {member["leader"] for member in members} == {leader["name"]}
    assert set(leader["followers"]) == {"a", "b", "c"} - {leader["name"]}
    assert all(member["uptime"] > 0 and member["memory"]["resident"] > 1 << 20 for member in members)
    # One address is enough to show all members.
    shown = run(f"quorate://{members[0]['address']}", "status").stdout
    _, *rows, identity, verdict, hosts = shown.splitlines()
    assert identity == f"the id of the cluster is {leader['cluster']}"
    assert sorted(row.split()[0] for row in rows) == ["a", "b", "c"]
    assert verdict == "the cluster survives 1 further failure"
    assert hosts == "it does not survive the loss of the host localhost"


def test_status_shows_a_member_at_a_mapped_port_once() -> None:
    with socket.socket() as unreachable, socket.create_server(("127.0.0.1", 0)) as mapped:
        unreachable.bind(("127.0.0.1", 0))  # no process listens there, as with an address inside a container
        address = f"127.0.0.1:{unreachable.getsockname()[1]}"
        url = f"quorate://127.0.0.1:{mapped.getsockname()[1]}"
        with quorate.Node("a", members={"a": address}, listen=mapped, durability="memory") as node:
            node.wait_ready()
            # The command waits for the unreachable address until this timeout.
            shown = CliRunner().invoke(main, ["status", "--json", "--timeout", "2", "--url", url])
            members = json.loads(shown.stdout)["members"]
    assert [(member["name"], f"quorate://{member['address']}") for member in members] == [("a", url)]


def test_status_says_how_to_repair_a_member_that_lost_its_disk(tmp_path: Path) -> None:
    with Cluster(path=tmp_path) as cluster:
        leader = cluster.leader()
        until(lambda: all(member.incarnation for member in leader.members()))
        wiped = next(node for node in cluster.nodes.values() if node is not leader)
        wiped.stop()
        shutil.rmtree(tmp_path / wiped.name)
        wiped.start()
        until(lambda: any(member.trouble for member in leader.members()))
        shown = " ".join(run(f"quorate://{leader.address}", "status", code=1).stdout.split())
        assert f"quorate members remove {wiped.name}; quorate members add {wiped.name} {wiped.address}" in shown
        run(f"quorate://{leader.address}", "members", "remove", wiped.name)
        run(f"quorate://{leader.address}", "members", "add", wiped.name, wiped.address, "--promote")
        wiped.wait_ready(30)


@pytest.mark.slow
def test_status_fails_for_a_member_that_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member comes back at an address that the leader does not know."""
    monkeypatch.setattr("quorate.cli.data.survival.SILENT_SECONDS", 0.0)
    with Cluster() as cluster:
        leader = cluster.leader()
        lost = next(node for node in cluster.nodes.values() if node is not leader)
        lost.stop()
        members = {name: f"unix:{tmp_path}/{name}" for name in cluster.nodes}
        [listener] = free_sockets(1)
        members[lost.name] = f"127.0.0.1:{listener.getsockname()[1]}"
        with quorate.Node(lost.name, members=members, listen=listener, durability="memory") as moved:
            url = f"quorate://{leader.address},{moved.address}"
            shown = CliRunner().invoke(main, ["status", "--timeout", "2", "--url", url])
        assert shown.exit_code == 1
        assert f"{lost.name}: cut off from the leader" in shown.stdout


def test_status_prints_prometheus_metrics(cluster: ProcessCluster) -> None:
    text = run(cluster.url, "status", "--prometheus").stdout
    for node in "abc":
        assert f'quorate_term{{node="{node}"}} ' in text
        assert f'quorate_disk_sync_seconds_count{{node="{node}"}} ' in text
    assert text.count('role="leader"} 1.0') == 1
    assert text.count("# TYPE quorate_term gauge") == 1
    assert text.count("quorate_follower_lag_entries{") == 2


def test_members_and_transfer(cluster: ProcessCluster) -> None:
    members = run_json(cluster.url, "members", "list")["members"]
    assert {member["name"]: member["address"] for member in members} == dict(cluster.members)
    assert sum(member["leader"] for member in members) == 1
    assert all(member["voter"] for member in members)
    assert run_json(cluster.url, "members")["members"] == run_json(cluster.url, "members", "list")["members"]
    shown = run(cluster.url, "members").stdout
    assert shown.split()[:4] == ["id", "name", "address", "role"]
    follower = next(member["name"] for member in members if not member["leader"])
    assert run_json(cluster.url, "transfer", follower)["leader"] == follower
    assert "'z'" in run(cluster.url, "transfer", "z", code=1).output
    for command in (("promote", "z"), ("remove", "z"), ("address", "z", "127.0.0.1:1")):
        assert "'z'" in run(cluster.url, "members", *command, code=1).output, (
            "the message does not name the unknown member"
        )


def test_node_joins_and_replaces_another(broken: ProcessCluster, tmp_path: Path) -> None:
    with socket.socket() as kept:  # bound but not listening, so only the node can use the port
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{kept.getsockname()[1]}"
        killed = broken.leader()
        broken.kill(killed)
        join = ",".join(broken.members[name] for name in broken.running)
        with Command(
            "serve", "--name", "d", "--join", join, "--listen", address, "--data-dir", "d", cwd=tmp_path
        ) as node:
            node.line("INFO started node=d")
            assert "is a voter now and replaces" in run(broken.url, "members", "replace", killed, "d", address).stdout
            node.line("INFO leader node=d leader=")
            members = run_json(broken.url, "members", "list")["members"]
            assert {member["name"] for member in members} == {"a", "b", "c", "d"} - {killed}
            assert all(member["voter"] for member in members)
            assert node.end() == 0


@pytest.fixture
def broken(tmp_path: Path) -> Iterator[ProcessCluster]:
    """A cluster whose nodes the test kills."""
    with ProcessCluster(directory=tmp_path / "quorate") as cluster:
        cluster.wait_ready(30.0)
        yield cluster


def test_unreachable_member_is_shown(broken: ProcessCluster) -> None:
    broken.kill("b")
    address = broken.members["b"]
    result = CliRunner().invoke(main, ["status", "--url", broken.url, "--timeout", "1"])
    assert result.exit_code == 1
    assert f"{address}: " in result.output
    assert "no answer" in result.output
    broken.kill("c")
    for command in (("put", "k", "v"), ("get", "k"), ("delete", "k"), ("range",), ("transfer", "c")):
        result = CliRunner().invoke(main, [*command, "--url", broken.url, "--timeout", "0.3"])
        assert result.exit_code == 1, result.output
        assert "Traceback" not in result.output
        assert result.output.startswith("Error: "), result.output
    # Local reads still work.
    result = CliRunner().invoke(main, ["range", "--local", "--count", "--url", broken.url])
    assert (result.exit_code, result.stdout) == (0, "0\n")


@pytest.mark.parametrize("command", [("get", "k"), ("put", "k", "v"), ("watch", "k"), ("status",), ("members", "list")])
def test_unreachable_cluster_is_reported_in_time(command: tuple[str, ...], tmp_path: Path) -> None:
    with socket.socket() as kept:  # bound but not listening, so no process answers
        kept.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{kept.getsockname()[1]}"
        result = CliRunner().invoke(main, [*command, "--url", f"quorate://{address}", "--timeout", "0.5"])
    assert result.exit_code == 1
    assert address in result.output
    assert "Traceback" not in result.output
