"""`quorate up`: start of a cluster, killed nodes, cleanup, and refused arguments."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from rich.console import Console

from cli.running import PATIENCE, Command, invoke, is_alive, until
from quorate.cli import main
from quorate.cli.commands.up import views
from quorate.cli.commands.up.nodes import last_line
from quorate.cli.data.cluster_directory import ClusterDirectory
from quorate.engine.python import python_module
from quorate.errors import ConfigError

UP = ("up", "--port", "0", "--json", "--raft", "election_timeout_min_ms=500", "--raft", "election_timeout_max_ms=1000")
"""Arguments for free ports, and for long election timeouts on busy machines."""


def start(command: Command) -> tuple[dict[str, int], str]:
    """Wait for a leader. Return the process of each node, and the leader."""
    processes = {}
    for line in command.lines():
        seen = json.loads(line)
        if seen["event"] == "started":
            processes[seen["node"]] = seen["process"]
        if seen["event"] == "leader":
            return processes, seen["node"]
    raise AssertionError(command.seen)


@contextlib.contextmanager
def kept_ports(folder: Path, count: int) -> Iterator[None]:
    """Prepare a directory for a cluster, and reserve its ports until the end, also between two starts."""
    with contextlib.ExitStack() as sockets:
        ports = []
        for _ in range(count):
            kept = sockets.enter_context(socket.socket())  # bound but not listening, as in `up` itself
            kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            kept.bind(("127.0.0.1", 0))
            ports.append(kept.getsockname()[1])
        (folder / "quorate-data").mkdir()
        note = {"format": 1, "version": "0", "ports": ports}
        (folder / "quorate-data" / "quorate-up.json").write_text(json.dumps(note), encoding="utf-8")
        yield


@pytest.fixture
def three_ports(tmp_path: Path) -> Iterator[None]:
    with kept_ports(tmp_path, 3):
        yield


@pytest.fixture
def one_port(tmp_path: Path) -> Iterator[None]:
    with kept_ports(tmp_path, 1):
        yield


@pytest.mark.usefixtures("three_ports")
def test_killed_leader_is_replaced_and_restarted(tmp_path: Path) -> None:
    with Command(*UP, cwd=tmp_path) as command:
        processes, leader = start(command)
        assert sorted(processes) == ["a", "b", "c"]
        os.kill(processes[leader], signal.SIGKILL)
        ended = command.event("ended", node=leader)
        assert (ended["process"], ended["reason"]) == (processes[leader], "killed by SIGKILL")
        processes[leader] = command.event("restarted", node=leader)["process"]
        assert command.event("leader")["term"] > 1

        other = min(set(processes) - {leader})
        os.kill(processes[other], signal.SIGTERM)
        assert command.event("ended", node=other)["reason"] == "ended with exit code 0"
        processes[other] = command.event("restarted", node=other)["process"]

        os.kill(processes[leader], signal.SIGSTOP)  # a stopped process must be killed at the end
        assert command.end(signal.SIGINT) == 0
        command.event("stopped")
        assert not [process for process in processes.values() if is_alive(process)]

    with Command("up", "--json", cwd=tmp_path) as again:
        assert json.loads(again.line("up"))["is_new"] is False
        assert sorted(start(again)[0]) == ["a", "b", "c"]
        assert again.end(signal.SIGTERM) == 0


def test_nodes_end_with_a_killed_parent(tmp_path: Path) -> None:
    with Command(*UP, "--nodes", "2", cwd=tmp_path) as command:
        processes, leader = start(command)
        os.kill(processes[leader], signal.SIGSTOP)
        assert [is_alive(process) for process in processes.values()] == [True, True]
        assert command.end(signal.SIGKILL) == -signal.SIGKILL  # so the command had no chance to stop them
        assert until(lambda: not any(map(is_alive, processes.values())))


def test_command_ends_with_a_killed_parent(tmp_path: Path) -> None:
    script = "echo command $$; exec sleep 1000"
    with Command(
        "up", "--nodes", "1", "--port", "0", "--dir", "data", "--", "sh", "-c", script, cwd=tmp_path
    ) as command:
        process = int(command.line("command ").split()[-1])
        try:
            # When `up` reports the end of a node, it has finished starting the command.
            started = [line for line in command.seen if " started: " in line] or [command.line(" started: ")]
            os.kill(int(re.search(r"process (\d+)", started[0])[1]), signal.SIGKILL)
            command.line("killed by SIGKILL")
            assert command.end(signal.SIGKILL) == -signal.SIGKILL
            until(lambda: not is_alive(process))
        finally:
            if is_alive(process):
                os.kill(process, signal.SIGKILL)


def test_output_has_lines_to_read_and_to_paste(tmp_path: Path) -> None:
    with Command("up", "--nodes", "1", "--port", "0", cwd=tmp_path) as command:
        assert "127.0.0.1:" in command.line("node a started: process ")
        command.line("node a is the leader, term 1")
        url = command.line("quorate.connect(").partition('"')[2].partition('"')[0]
        assert url.startswith("quorate://127.0.0.1:")
        command.line(f"export QUORATE_URL={url}")
        command.line("data:    quorate-data, ")
        put = ("put", "config/rate", "100", "--timeout", str(PATIENCE))
        # Another terminal finds the cluster in the same directory. Elsewhere a message says how to name it.
        beside = invoke(*put, cwd=tmp_path)
        assert beside.exit_code == 0, beside.output
        elsewhere = invoke(*put, cwd=tmp_path.parent)
        assert (elsewhere.exit_code, "set QUORATE_URL" in elsewhere.output) == (2, True)
        assert command.end(signal.SIGINT) == 0
        command.line("all nodes stopped; the data is in quorate-data")
        stopped = invoke(*put, cwd=tmp_path)
        assert (stopped.exit_code, "set QUORATE_URL" in stopped.output) == (2, True)


@pytest.mark.usefixtures("one_port")
def test_node_that_keeps_failing_ends_the_command(tmp_path: Path) -> None:
    with Command("up", "--json", cwd=tmp_path) as command:
        start(command)
        assert command.end() == 0
    identity = tmp_path / "quorate-data" / "a" / "IDENTITY"
    identity.write_bytes(identity.read_bytes().replace(b"format 1", b"format 9"))
    with Command("up", cwd=tmp_path) as command:
        assert "Start the newer version" in command.line("node a keeps failing: ")
        assert command.process.wait() == 1


def test_command_gets_the_cluster_and_its_exit_code_is_returned(tmp_path: Path) -> None:
    code = "import os, sys; print(os.environ['QUORATE_URL']); sys.exit(7)"
    with Command("up", "--nodes", "1", "--", sys.executable, "-c", code, cwd=tmp_path) as command:
        command.line("node a is the leader")
        assert command.line("quorate://127.0.0.1:").startswith("quorate://")
        command.line("all nodes stopped")
        assert command.process.wait() == 7
    code = "import os; os.kill(os.getpid(), 9)"
    with Command("up", "--nodes", "1", "--", sys.executable, "-c", code, cwd=tmp_path) as command:
        assert command.process.wait() == 128 + 9
    with Command("up", "--nodes", "1", "--", "./no-such-command", cwd=tmp_path) as command:
        command.line("cannot run ./no-such-command: No such file or directory")
        assert command.process.wait() == 2
    with Command("up", "--nodes", "1", "--", "sleep", "1000", cwd=tmp_path) as command:
        command.line("node a is the leader")
        assert command.end(signal.SIGINT) == 130
    assert list(tmp_path.iterdir()) == []  # the directories were temporary


def test_commands_in_the_same_directory_find_a_temporary_cluster(tmp_path: Path) -> None:
    (elsewhere := tmp_path / "elsewhere").mkdir()
    up = ("up", "--nodes", "1", "--", sys.executable, "-c", "print('running'); __import__('time').sleep(1000)")
    with Command(*up, cwd=tmp_path) as first:
        first.line("running")
        assert invoke("put", "--timeout=30", "a", "1", cwd=tmp_path).exit_code == 0
        assert "no cluster given" in invoke("get", "a", cwd=elsewhere).output
        with Command(*up, cwd=tmp_path) as second:
            second.line("running")
            assert "several clusters" in invoke("get", "a", cwd=tmp_path).output
            second.end()
        first.end()
    assert "no cluster given" in invoke("get", "a", cwd=tmp_path).output


def refused(*arguments: str) -> str:
    result = CliRunner().invoke(main, ["up", *arguments])
    assert result.exit_code == 2, result.output
    assert "Traceback" not in result.output
    return " ".join(result.output.split())


def test_invalid_arguments_are_refused_with_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "thesis.tex").touch()
    assert "was not created by quorate up (it contains 'thesis.tex'); choose another --dir" in refused(
        "--dir", "foreign"
    )
    assert "foreign/thesis.tex is a file; choose another --dir" in refused("--dir", "foreign/thesis.tex")
    assert "Not a directory; choose another --dir" in refused("--dir", "foreign/thesis.tex/x")
    assert "choose a lower --port" in refused("--port", "65534")
    assert "is not in the range 1<=x<=9" in refused("--nodes", "10")
    assert "unknown setting" in refused("--raft", "x=1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert f"port {port} is already in use by another program; stop it, or" in refused(
            "--nodes", "1", "--port", str(port)
        )
    assert not (tmp_path / "quorate-data" / "quorate-up.json").exists()


def test_existing_cluster_is_reused_and_cannot_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with ClusterDirectory(Path("quorate-data"), nodes=2, port=0) as directory:
        assert directory.is_new
        addresses = [place.address for place in directory.nodes]
        assert f"quorate up is already running in quorate-data (process {os.getpid()})" in refused()
    assert "contains a cluster of 2 nodes, not 3; omit --nodes" in refused("--nodes", "3")
    assert "omit --port" in refused("--port", "1")
    with ClusterDirectory(Path("quorate-data"), nodes=None, port=None) as directory:
        assert [place.address for place in directory.nodes] == addresses
        assert directory.url == f"quorate://{','.join(addresses)}"

    note = tmp_path / "quorate-data" / "quorate-up.json"
    for version, message in ((0, "an older"), (2, "a newer")):
        note.write_text(json.dumps({"format": version, "version": "0.0.1", "nodes": 2}), encoding="utf-8")
        assert f"was created by {message} version of Quorate (0.0.1; this is" in refused()
    note.write_text("{", encoding="utf-8")
    assert "is damaged; choose another --dir" in refused()


def test_reserved_port_is_free_only_for_the_node(tmp_path: Path) -> None:
    with ClusterDirectory(tmp_path / "x", nodes=1, port=0) as directory, socket.socket() as node:
        node.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port = int(directory.nodes[0].address.rpartition(":")[2])
        node.bind(("127.0.0.1", port))
        node.listen()
        with pytest.raises(ConfigError, match="already in use"):
            ClusterDirectory(tmp_path / "y", nodes=1, port=port)


def test_live_view_shows_every_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = io.StringIO()
    monkeypatch.setattr(views, "console", lambda: Console(file=screen, force_terminal=True, width=120, highlight=False))

    class Process:
        pid = 4711

    class Child:
        def __init__(self, layout: Any, status: dict[str, Any]) -> None:
            self.layout, self.status, self.process = layout, status, Process

    seen = {"role": "leader", "term": 7, "commit": 1234, "applied": 1230, "round_seconds": 0.00042}
    with ClusterDirectory(tmp_path / "x", nodes=3, port=0) as directory:
        running = type("Running", (), {})()
        running.children = [
            Child(directory.nodes[0], {**seen, "disk": {"sync_p99_us": 1500}}),
            Child(directory.nodes[1], {**seen, "role": "follower", "round_seconds": None, "disk": {"sync_p99_us": 0}}),
            Child(directory.nodes[2], {}),
        ]
        view = views.TableView(directory)
        with view.showing(running) as refresh:
            view.report("ended", node="a", process=1, reason="killed by SIGKILL")
            view.report("restarted", node="a", process=2)
            refresh()
        shown = screen.getvalue()
    for text in (
        "leader",
        "1234",
        "0.42",
        "1.50",
        "no quorum",
        "starting",
        "4711",
        directory.nodes[2].address,
        directory.short_url,
    ):
        assert text in shown
    assert "node a is down: process 1 was killed by SIGKILL" in shown


def test_nodes_import_nothing_from_the_current_directory(tmp_path: Path) -> None:
    """A project may have a file with the name of a module of the standard library."""
    (tmp_path / "queue.py").write_text("raise SystemExit('the wrong queue')")
    command = [*python_module("quorate"), "serve", "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "--data-dir" in done.stdout


def test_lines_to_paste_fit_a_terminal(tmp_path: Path) -> None:
    with ClusterDirectory(tmp_path / "x", nodes=9, port=0) as directory:
        for line in views.hints(directory)[:3]:
            assert len(line) <= 80, line


def test_last_line_comes_from_the_current_run(tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    assert last_line(log, 0) == ""
    log.write_text("before\nnow\n\n", encoding="utf-8")
    assert last_line(log, 0) == "now"
    assert last_line(log, 20) == ""


@pytest.mark.slow
def test_console_imports_nothing_from_the_current_directory(tmp_path: Path) -> None:
    (tmp_path / "secrets.py").write_text("raise SystemExit('the wrong secrets')")
    command = [*python_module("quorate"), *UP, "--nodes", "1", "--console", "--", "true"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    assert '"event": "console"' in done.stdout


def test_node_killed_by_a_signal_without_a_name_is_restarted(tmp_path: Path) -> None:
    number = signal.SIGRTMIN + 1
    with Command(*UP, "--nodes", "1", cwd=tmp_path) as command:
        processes, leader = start(command)
        os.kill(processes[leader], number)
        assert command.event("ended")["reason"] == f"killed by signal {number}"
        assert command.event("restarted")["process"] != processes[leader]
        assert command.end() == 0
