"""Waiting works in a process with more than 1,024 open files, where ``select.select`` refuses every new descriptor."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from cli import running
from cli.running import PATIENCE, Command
from node.secret_files import quorate_secret
from quorate.testing import ProcessCluster

FILL = """
import os
from quorate._process.system import raise_descriptor_limit

raise_descriptor_limit(4096)
while os.open(os.devnull, os.O_RDONLY) < 1024:
    pass
"""


@pytest.fixture
def crowded_commands(monkeypatch):
    monkeypatch.setattr(running, "QUORATE", [sys.executable, "-c", f"{FILL}from quorate.cli import main; main()"])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ProcessCluster(1, directory=tmp_path_factory.mktemp("cluster") / "quorate") as cluster:
        cluster.wait_ready(PATIENCE)
        yield cluster


def output_of(program: str, *arguments: object) -> str:
    command = [sys.executable, "-c", FILL + program, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_lock_runs_its_command(crowded_commands, cluster, tmp_path):
    with Command("lock", "job", "--", "sh", "-c", "exit 7", cwd=tmp_path, QUORATE_URL=cluster.url) as command:
        assert command.process.wait(PATIENCE) == 7, list(command.lines())


def test_up_reports_its_leader(crowded_commands, tmp_path):
    with Command("up", "--nodes", "1", "--port", "0", "--json", cwd=tmp_path) as command:
        command.line('"leader"')
        assert command.end(signal.SIGINT) == 0


def test_command_waits_for_a_signal():
    program = """
import signal
from quorate.cli.processes.signals import Signals

with Signals() as signals:
    print(signals.wait(0.01))
    signal.raise_signal(signal.SIGTERM)
    print(signals.wait(60))
"""
    assert output_of(program).split() == ["False", "True"]


def test_process_cluster_starts(tmp_path):
    program = """
import sys
import quorate
from quorate.testing import ProcessCluster

with ProcessCluster(1, directory=sys.argv[1]) as cluster, quorate.connect(cluster.url, timeout=60) as client:
    client.put("greeting", b"hello")
    print(client.get("greeting").value.decode())
"""
    assert output_of(program, tmp_path / "quorate") == "hello\n"


def test_joining_node_waits_for_an_encrypted_answer(tmp_path):
    quorate_secret("new", tmp_path / "cluster.key")
    program = """
import socket, sys, time
from quorate.engine._engine import Channel, Secret

ours, silent = socket.socketpair()
try:
    Channel(Secret(sys.argv[1]), ours).receive(1, time.monotonic() + 1)
except TimeoutError as error:
    print(error)
"""
    assert output_of(program, tmp_path / "cluster.key") == "no answer within the timeout\n"
