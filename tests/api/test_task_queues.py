"""Processes of Celery's prefork pool share a node."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from python_path import python_path

TASKS = """
import os
import celery, quorate

folder = os.environ["FOLDER"]
app = celery.Celery("tasks", broker="filesystem://", backend="file://" + folder + "/results")
folders = ("data_folder_in", "data_folder_out", "control_folder")
app.conf.broker_transport_options = dict.fromkeys(folders, folder + "/queue")
node = quorate.Node("tasks", data_dir=folder + "/data", shared=True)
if "worker" in os.environ["ROLE"]:
    node.start()


@app.task
def count():
    return node.client().increment("done", timeout=60), os.getpid()
"""

CALLER = """
import sys, tasks

for _ in range(int(sys.argv[1])):
    number, worker = tasks.count.delay().get(timeout=100, interval=0.01)
    print(number, worker)
"""


@pytest.mark.slow
def test_tasks_continue_when_a_process_of_the_pool_is_killed(tmp_path: Path) -> None:
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "caller.py").write_text(CALLER)
    for name in ("queue", "results"):
        (tmp_path / name).mkdir()
    paths = python_path(tmp_path)
    environment = {**os.environ, "FOLDER": str(tmp_path), "PYTHONPATH": paths}

    def run_tasks(count: int) -> list[tuple[int, int]]:
        """Return the count and the process of each task."""
        command = [sys.executable, str(tmp_path / "caller.py"), str(count)]
        done = subprocess.run(
            command, env={**environment, "ROLE": "caller"}, capture_output=True, text=True, timeout=110
        )
        assert done.returncode == 0, done.stderr
        return [(int(number), int(process)) for number, process in map(str.split, done.stdout.splitlines())]

    worker = subprocess.Popen(
        [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool", "prefork", "-c", "2", "-l", "warning"],
        cwd=tmp_path,
        env={**environment, "ROLE": "worker"},
        start_new_session=True,
    )
    try:
        first = run_tasks(10)
        assert [number for number, _ in first] == list(range(1, 11))
        os.kill(first[-1][1], signal.SIGKILL)  # the process is idle, because its task has ended
        assert [number for number, _ in run_tasks(10)] == list(range(11, 21))
        worker.terminate()
        assert worker.wait(60) == 0
    finally:
        if worker.poll() is None:
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
    with quorate.Node("tasks", data_dir=tmp_path / "data") as node:
        node.wait_ready(100)
        assert int(node.client().get("done").value) == 20
