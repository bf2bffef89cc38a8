"""The process groups of a child of ``process=True``, which keep the subprocesses of different attempts apart.

A subprocess joins the group of the child that starts it. If subprocesses outlive a successful attempt, the child moves
to a new group, and leaves them in the old one. So the signals that end a later attempt do not reach them.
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
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, final

from quorate._process.system import ChildGuard, may_have_children

__all__ = ["EXIT_POLL_SECONDS", "GroupChange", "OwnGroup", "ProcessGroup"]

EXIT_POLL_SECONDS: Final = 0.01
EMPTY_POLL_SECONDS: Final = 1.0


class GroupChange(NamedTuple):
    """A child's report that it has moved to a new process group, and left subprocesses in the old group."""

    group: int | None
    """The id of the new group. None if it could not be created, in which case the child must make no more attempts."""
    serves_child: bool
    """Whether the subprocesses work for the child, as a ``multiprocessing.Pool`` does, and so have to end with it."""


@final
class OwnGroup:
    """A child's own process group. The constructor detaches this process from its worker's group and terminal."""

    def __init__(self) -> None:
        os.setpgid(0, 0)  # not setsid(), because a session leader can never change its group
        with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)  # or job control would stop a subprocess that uses the terminal
        self._usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    def has_subprocesses(self) -> bool:
        """Return whether the group has other members. False on a system without ``/proc``."""
        if not (self._may_have_started_subprocesses() and os.path.isdir("/proc")):
            return False
        return any(member != os.getpid() for member in _members_of(os.getpgrp()))

    def _may_have_started_subprocesses(self) -> bool:
        """Return whether this process has a subprocess, or had one since the last call. Most attempts start none."""
        if may_have_children():
            return True
        before, self._usage = self._usage, resource.getrusage(resource.RUSAGE_CHILDREN)
        return before != self._usage or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN

    def leave(self) -> GroupChange:
        """Move to a new group."""
        children = multiprocessing.active_children()
        serves_child = any(_is_in_group(child.pid, os.getpgrp()) for child in children if child.pid)
        try:
            # A group gets the id of its first member, so creating another group takes a new process.
            founder = os.posix_spawn(sys.executable, [sys.executable, "-ISc", ""], os.environ, setpgroup=0)
            os.setpgid(0, founder)
        except OSError:
            return GroupChange(None, serves_child)
        with contextlib.suppress(OSError):  # the app may have reaped the process already
            os.kill(founder, signal.SIGKILL)
            os.waitpid(founder, 0)
        return GroupChange(founder, serves_child)


def _members_of(group: int) -> Iterator[int]:
    return (process for process in map(int, filter(str.isdecimal, os.listdir("/proc"))) if _is_in_group(process, group))


def _is_zombie(process: int) -> bool:
    try:
        status = Path(f"/proc/{process}/status").read_bytes()
    except OSError:
        return False
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status  # other threads may outlive the main one


def _is_in_group(process: int, group: int) -> bool:
    try:
        return os.getpgid(process) == group
    except OSError:  # the process has just ended
        return False


@final
class ProcessGroup:
    """A child's process group as its worker sees it. The constructor raises OSError.

    The group is killed if the worker dies.
    """

    def __init__(self, id: int) -> None:
        self._id: int | None = id
        self._guard = ChildGuard(-id, always=True)
        self._members: set[int] = set()
        """The process ids of the group's members, as of the last search in ``/proc``."""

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
        """Wait until the members have ended, and then forget the group. A cancel kills them."""
        try:
            while self.send(0) and not self._has_only_zombies():
                await asyncio.sleep(EMPTY_POLL_SECONDS)
        finally:
            self.kill()

    def _has_only_zombies(self) -> bool:
        """Return whether all members are zombies, which stay forever in a container without an init process."""
        if self._id is None or any(_is_in_group(one, self._id) and not _is_zombie(one) for one in self._members):
            return False
        try:
            ended, self._members = self._members, set(_members_of(self._id))
        except OSError:  # there is no /proc, or the worker has no free descriptor
            return False
        return bool(ended) and self._members == ended  # zombies cannot fork, so the search missed no process

    async def end(self, grace_seconds: float) -> None:
        """Send SIGTERM, and kill whatever is left after a grace period."""
        deadline = time.monotonic() + grace_seconds
        try:
            self.send(signal.SIGTERM)
            while self.send(0) and time.monotonic() < deadline:
                await asyncio.sleep(EXIT_POLL_SECONDS)
        finally:
            self.kill()
