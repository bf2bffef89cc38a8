"""Child processes that are restarted: the nodes of ``quorate up`` and the workers of ``quorate app run``.

This module starts, restarts and stops them. A subclass of :class:`Child` says how to spawn its process and which exits
to restart after.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

from quorate._process.system import ChildGuard

__all__ = ["Child", "shell_exit_code", "signal_name", "start_errno", "stop_all"]


class Child(ABC):
    """A child process that can be started any number of times. Its program calls ``die_with_parent``."""

    restart_seconds = 0.0
    """The minimum time between two starts."""

    def __init__(self) -> None:
        self.starts = 0
        self.start()

    @abstractmethod
    def spawn(self) -> subprocess.Popen[bytes]:
        """Create the process."""

    @abstractmethod
    def handle_exit(self, code: int) -> bool:
        """Report that the process has exited, and return whether to restart it."""

    @property
    def age(self) -> float:
        """Seconds since the last start."""
        return time.monotonic() - self._started_at

    def start(self) -> None:
        """Start a new process. The previous one must have exited."""
        self.process = self.spawn()
        self.guard = ChildGuard(self.process.pid)
        self._started_at = time.monotonic()
        self.starts += 1

    def restart_if_exited(self) -> bool:
        """Restart the process if it has exited and a restart is due. Return whether it was restarted."""
        code = self.process.poll()
        if code is None:
            return False
        self.guard.release()
        if self.age < self.restart_seconds or not self.handle_exit(code):
            return False
        self.start()
        return True


def stop_all(children: Sequence[Child], timeout: float) -> None:
    """Send SIGTERM to all children, and kill the ones that still run after ``timeout`` seconds."""
    for child in children:
        child.process.send_signal(signal.SIGCONT)  # a stopped process cannot handle SIGTERM
        child.process.terminate()
    deadline = time.monotonic() + timeout
    for child in children:
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.process.wait(max(deadline - time.monotonic(), 0.0))
        child.process.kill()  # does nothing if the process has exited
        child.process.wait()
        child.guard.release()


def start_errno(error: OSError, program: str, environment: Mapping[str, str] | None = None) -> int:
    """Return why a program did not start. For a missing one, a folder of PATH that may not be searched hides that."""
    if error.errno == errno.EACCES and os.sep not in program:
        paths = [os.path.join(folder, program) for folder in os.get_exec_path(environment)]
        if not any(map(os.path.exists, paths)):
            return errno.ENOENT
    return error.errno or errno.EIO


def shell_exit_code(returncode: int) -> int:
    """Convert a return code of :mod:`subprocess` to the exit code that a shell reports.

    >>> shell_exit_code(3), shell_exit_code(-9)
    (3, 137)
    """
    return returncode if returncode >= 0 else 128 - returncode


def signal_name(number: int) -> str:
    """Return the name of a signal. Most real-time signals have none.

    >>> signal_name(9), signal_name(40)
    ('SIGKILL', 'signal 40')
    """
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
