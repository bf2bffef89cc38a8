"""Commands that run for long, in a process that their parent has configured."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from app.support.paths import APPS
from cli import running
from cli.running import Command
from python_path import python_path
from quorate.cli.processes.signals import Signals, do_nothing, handling

SETTINGS = {
    "blocked": "pthread_sigmask(SIG_BLOCK, valid_signals())",
    "ignored": "[signal(number, SIG_IGN) for number in (SIGCHLD, SIGHUP, SIGINT)]",
    "deleted directory": "os.mkdir('gone'); os.chdir('gone'); os.rmdir('../gone')",
    "closed input": "os.close(0)",
    "umask": "os.umask(0o077)",
}
SETTINGS["all"] = "; ".join(SETTINGS.values())
WAIT = [sys.executable, "-c", "import time; print('waiting'); time.sleep(600)"]
COMMANDS = {
    "worker": (["app", "run", "enqueue_app:app"], ["worker started"], 0),
    "workers": (["app", "run", "enqueue_app:app", "--workers=2"], 2 * ["worker started"], 0),
    "lock": (["lock", "job", "--", *WAIT], ["waiting"], 128 + signal.SIGTERM),
    "up": (["up", "--nodes=1", "--", *WAIT], ["waiting"], 128 + signal.SIGINT),
}
"""The arguments, the lines that show the start, and the exit code after SIGTERM. ``up`` also runs ``serve``."""


@pytest.fixture
def url() -> Iterator[str]:
    with quorate.Node("n1", durability="memory", listen="127.0.0.1:0") as node:
        yield f"quorate://{node.address}"


def inherit(setting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = f"import os, sys; from signal import *; {SETTINGS[setting]}; os.execv(sys.argv[1], sys.argv[1:])"
    monkeypatch.setattr(running, "QUORATE", [sys.executable, "-c", parent, *running.QUORATE])


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize(
    "setting", [pytest.param(one, marks=() if one == "all" else pytest.mark.slow) for one in SETTINGS]
)
def test_command_starts_and_stops(
    setting: str, name: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments, lines, code = COMMANDS[name]
    inherit(setting, monkeypatch)
    with Command(*arguments, cwd=tmp_path, QUORATE_URL=url, PYTHONPATH=python_path(APPS)) as command:
        for line in lines:
            command.line(line)
        assert command.end() == code
        assert sum("worker stopping" in line for line in command.lines()) == lines.count("worker started")


@pytest.mark.parametrize("name", ["lock", "up"])
def test_command_under_nohup_survives_a_hangup(
    name: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inherit("ignored", monkeypatch)
    arguments = COMMANDS[name][0][: -len(WAIT)]
    with Command(*arguments, "sh", "-c", "kill -HUP $PPID $$; exit 7", cwd=tmp_path, QUORATE_URL=url) as command:
        assert command.process.wait(running.PATIENCE) == 7


def test_supervisor_sleeps_again_after_a_signal_that_its_host_handles() -> None:
    with handling([signal.SIGUSR1], do_nothing), Signals() as signals:
        signal.raise_signal(signal.SIGUSR1)
        assert not signals.wait(running.PATIENCE)
        with pytest.raises(BlockingIOError):
            signals._reader.recv(1)
