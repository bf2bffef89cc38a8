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
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, final

from quorate._system import ChildGuard, may_have_children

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
        if not (self._may_have_started_programs() and os.path.isdir("/proc")):
            return False
        return any(member != os.getpid() for member in _members_of(os.getpgrp()))

    def _may_have_started_programs(self) -> bool:
        """Return whether this process has a child, or has had one since the last call. Most attempts start none."""
        if may_have_children():
            return True
        before, self._usage = self._usage, resource.getrusage(resource.RUSAGE_CHILDREN)
        return before != self._usage or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN

    def leave(self) -> GroupChange:
        """Move to a new group."""
        children = multiprocessing.active_children()
        serves_child = any(_is_in_group(child.pid, os.getpgrp()) for child in children if child.pid)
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
    except OSError:  # it has just ended
        return False


@final
class ProcessGroup:
    """The worker's side. The group is killed if the worker dies. The constructor raises OSError."""

    def __init__(self, id: int) -> None:
        self._id: int | None = id
        self._guard = ChildGuard(-id, always=True)
        self._members: set[int] = set()
        """The result of the last search in ``/proc``."""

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
        """Return whether all members have ended. In a container without an init process, they stay forever."""
        if self._id is None or any(_is_in_group(one, self._id) and not _is_zombie(one) for one in self._members):
            return False
        try:
            ended, self._members = self._members, set(_members_of(self._id))
        except OSError:  # there is no /proc, or the worker has no free descriptor
            return False
        return bool(ended) and self._members == ended  # they had ended before the search, so it has missed no fork

    async def end(self, grace_seconds: float) -> None:
        """Send SIGTERM, and kill whatever is left after a grace period."""
        deadline = time.monotonic() + grace_seconds
        try:
            self.send(signal.SIGTERM)
            while self.send(0) and time.monotonic() < deadline:
                await asyncio.sleep(EXIT_POLL_SECONDS)
        finally:
            self.kill()
