"""The process groups of a child of ``process=True``, which keep the programs of different attempts apart.

A program joins the group of the child that starts it. If programs outlive a successful attempt, the child moves to a
new group, and leaves them in the old one. So the signals that end a later attempt do not reach them.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import multiprocessing
import os
import resource
import signal
import sys
import termios
import time
from typing import Final, NamedTuple, final

from quorate._system import ChildGuard

__all__ = ["EXIT_POLL_SECONDS", "GroupChange", "OwnGroup", "ProcessGroup"]

EXIT_POLL_SECONDS: Final = 0.01
EMPTY_POLL_SECONDS: Final = 1.0


class GroupChange(NamedTuple):
    """A child's report that it has left programs in its former group."""

    group: int | None
    """The new group. None if the system has refused one, so that the child must make no further attempt."""
    serves_child: bool
    """Whether these programs work for the child, as a ``multiprocessing.Pool`` does, and so have to end with it."""


@final
class OwnGroup:
    """The child's side. The constructor makes this process leave the group and the terminal of its worker."""

    def __init__(self) -> None:
        os.setpgid(0, 0)  # the leader of a new session could never change its group again
        with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)  # or the terminal would stop a program that uses it
        self._usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    def has_programs(self) -> bool:
        """Return whether the group has other members. False on a system without ``/proc``."""
        if sys.platform != "linux" or not (self._may_have_started_programs() and os.path.isdir("/proc")):
            return False
        return any(map(_is_in_own_group, set(map(int, filter(str.isdecimal, os.listdir("/proc")))) - {os.getpid()}))

    def _may_have_started_programs(self) -> bool:
        """Return whether this process has a child, or has had one since the last call. Most attempts start none."""
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            before, self._usage = self._usage, resource.getrusage(resource.RUSAGE_CHILDREN)
            return before != self._usage or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN
        return True

    def leave(self) -> GroupChange:
        """Move to a new group."""
        serves_child = any(_is_in_own_group(child.pid) for child in multiprocessing.active_children() if child.pid)
        try:
            # A group gets the id of its first member, so only a new process can create another one.
            founder = os.posix_spawn(sys.executable, [sys.executable, "-ISc", ""], os.environ, setpgroup=0)
            os.setpgid(0, founder)
        except OSError:
            return GroupChange(None, serves_child)
        with contextlib.suppress(OSError):  # the app may collect all of its children
            os.kill(founder, signal.SIGKILL)
            os.waitpid(founder, 0)
        return GroupChange(founder, serves_child)


def _is_in_own_group(process: int) -> bool:
    try:
        return os.getpgid(process) == os.getpgrp()
    except OSError:  # it has just ended
        return False


@final
class ProcessGroup:
    """The worker's side. The group is killed if the worker dies. The constructor raises OSError."""

    def __init__(self, id: int) -> None:
        self._id: int | None = id
        self._guard = ChildGuard(-id, always=True)

    def send(self, number: int) -> bool:
        """Send a signal to the group, and return whether it has a member."""
        if self._id is not None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._id, number)
                return True
        return False

    def kill(self) -> None:
        """Kill the members, and forget the group's id, which the system may now use again."""
        self.send(signal.SIGKILL)
        self._guard.release()
        self._id = None

    async def watch(self) -> None:
        """Wait until the group is empty, and then forget it. A cancel kills its members."""
        try:
            while self.send(0):
                await asyncio.sleep(EMPTY_POLL_SECONDS)
        finally:
            self.kill()

    async def end(self, grace_seconds: float) -> None:
        """Send SIGTERM, and kill whatever is left after a grace period."""
        deadline = time.monotonic() + grace_seconds
        try:
            self.send(signal.SIGTERM)
            while self.send(0) and time.monotonic() < deadline:
                await asyncio.sleep(EXIT_POLL_SECONDS)
        finally:
            self.kill()
