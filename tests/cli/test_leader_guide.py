"""The programs of the section "Elect a leader", with real APScheduler, gunicorn and Celery."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from cli.running import PATIENCE, Command, until
from quorate.testing import ProcessCluster

GUIDE = (Path(__file__).parents[2] / "docs/guide/locks.md").read_text(encoding="utf-8")
ELECTIONS = GUIDE.partition("\n## Elect a leader\n")[2]
WEB, GUNICORN, ELECT = re.findall(r"^```\w+\n(.*?)^```", ELECTIONS, re.M | re.S)[:3]
CELERY = """
from celery import Celery

app = Celery(broker="memory://")
app.conf.update(task_always_eager=True, worker_redirect_stdouts=False)
app.conf.beat_schedule = {"tick": {"task": "tasks.tick", "schedule": 0.1}}

@app.task
def tick():
    print("ticked", flush=True)
"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with ProcessCluster(1, durability="memory") as cluster:
        yield cluster.url


@pytest.mark.slow
def test_one_web_process_runs_the_scheduler(url: str, tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(WEB)
    command = [sys.executable, "-m", *GUNICORN.split(), "--bind", "127.0.0.1:0"]
    environment = {**os.environ, "QUORATE_URL": url, "HOME": str(tmp_path)}
    log = tmp_path / "log"

    def senders() -> list[str]:
        return re.findall(r"reminders sent by (\d+)", log.read_text())

    with log.open("ab") as output, subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output) as server:
        try:
            with quorate.connect(url, timeout=PATIENCE) as client:
                until(lambda: len(client.election("scheduler").waiters()) == 2 and len(senders()) >= 3)
            (leader,) = set(senders())
            os.kill(int(leader), signal.SIGKILL)
            until(lambda: leader not in senders()[-3:])
            assert len(set(senders())) == 2
        finally:
            server.terminate()
        assert server.wait(PATIENCE) == 0


@pytest.mark.slow
def test_one_celery_beat_runs(url: str, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(CELERY)
    (tmp_path / "celery").write_text(f'#!/bin/sh\necho >> starts\nexec "{sys.executable}" -m celery "$@"\n')
    (tmp_path / "celery").chmod(0o755)

    def start() -> Command:
        return Command(*ELECT.split()[1:], cwd=tmp_path, QUORATE_URL=url, CELERY_APP="tasks", PATH=str(tmp_path))

    with quorate.connect(url, timeout=PATIENCE) as client, start() as first:
        first.line("ticked")
        with start() as second:
            until(client.election("beat").waiters)
            assert (tmp_path / "starts").read_text() == "\n"
            first.process.terminate()
            second.line("ticked")
            assert first.process.wait(PATIENCE) == 0


@pytest.mark.parametrize("name", ["lock", "elect"])
def test_full_lease_outlives_a_killed_command(url: str, tmp_path: Path, name: str) -> None:
    arguments = (name, "--url", url, "--lease", "60", "--full-lease", name, "sh", "-c", "echo started; sleep 60")
    with Command(*arguments, cwd=tmp_path) as command, quorate.connect(url, timeout=PATIENCE) as client:
        command.line("started")
        command.process.kill()
        command.process.wait(PATIENCE)
        with pytest.raises(quorate.NotHappened) as refused:
            (
                client.lock(name, timeout=0.5) if name == "lock" else client.election(name).campaign(timeout=0.5)
            ).__enter__()
        assert str(command.process.pid) in refused.value.holders[0].label
