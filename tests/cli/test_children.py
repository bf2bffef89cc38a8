"""Child processes are restarted according to their policy, and stopped even if they resist."""

import signal
import subprocess

import pytest

from cli.running import PATIENCE, until
from quorate.cli.processes.children import Child, stop_all


class Shell(Child):
    """A shell script that is restarted unless it exits with 2."""

    def __init__(self, script):
        self.script = script
        self.exits = []
        super().__init__()

    def spawn(self):
        return subprocess.Popen(["sh", "-c", self.script])

    def handle_exit(self, code):
        self.exits.append(code)
        return code != 2


@pytest.mark.parametrize(("code", "starts"), [(0, 2), (1, 2), (2, 1)])
def test_exit_code_decides_about_a_restart(code, starts):
    child = Shell(f"exit {code}")
    child.process.wait()
    assert child.restart_if_exited() == (starts == 2)
    child.process.wait()
    assert (child.exits, child.starts) == ([code], starts)


def test_restart_waits_for_the_minimum_interval():
    child = Shell("exit 1")
    child.restart_seconds = 3600.0
    child.process.wait()
    assert not child.restart_if_exited()
    assert (child.exits, child.starts) == ([], 1)


def test_stopped_child_is_terminated():
    child = Shell("exec sleep 1000")
    assert not child.restart_if_exited()
    child.process.send_signal(signal.SIGSTOP)
    stop_all([child], PATIENCE)
    assert child.process.returncode == -signal.SIGTERM


def test_child_that_ignores_sigterm_is_killed(tmp_path):
    ready = tmp_path / "ready"
    child = Shell(f"trap '' TERM; touch '{ready}'; exec sleep 1000")
    until(ready.exists)
    stop_all([child], 0.0)
    assert child.process.returncode == -signal.SIGKILL
