"""The supervisor of a command: a small process that runs the command in its own process group, until a deadline.

`quorate lock` holds the lock, and the supervisor runs the command. The holder repeatedly sends the time until which the
lock is certainly held. Shortly before that deadline the supervisor sends SIGTERM to the group, and SIGKILL at the
deadline. So the command ends in time even if the holder hangs or is stopped, and immediately if the holder is killed.

The supervisor does not use locks itself. It has one thread, and is forked before the holder starts other threads.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from typing import Any, Final, NoReturn

from quorate.cli.processes.parent import die_with_parent
from quorate.cli.processes.signals import do_nothing

__all__ = ["Supervisor", "is_foreground", "now"]

_MESSAGE_BYTES_MAX: Final = 1 << 22
HEARD: Final = (
    signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now() -> float:
    """Return the seconds of a clock that all processes share and that includes the time in which the machine slept."""
    return time.clock_gettime(_CLOCK)


class Supervisor:
    """The holder's end of the connection. ``fileno()`` is readable when :meth:`events` has events.

    Create it before the process has threads. It is a context manager: leaving it ends the supervisor and the command.
    """

    def __init__(self) -> None:
        self._line, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self._received = b""
        parent = os.getpid()
        sys.stdout.flush()
        sys.stderr.flush()
        self._process = os.fork()
        if not self._process:
            self._line.close()
            _run_supervisor(theirs, parent)
        theirs.close()

    def fileno(self) -> int:
        return self._line.fileno()

    def run(self, command: Sequence[str], environment: dict[str, str], *, until: float, grace: float) -> None:
        """Start the command. ``until`` is as in :meth:`hold`. ``grace``: seconds between TERM and KILL."""
        self._tell(run=list(command), environment=environment, until=_finite(until), grace=grace)

    def hold(self, until: float) -> None:
        """Allow the command to run until this time of :func:`now`."""
        self._tell(until=_finite(until))

    def forward(self, number: int) -> None:
        """Send a signal to the command's group."""
        self._tell(signal=number)

    def end(self) -> None:
        """End the command: send TERM now, and KILL after the grace."""
        self._tell(end=True)

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call.

        They are ``started`` (process), ``failed`` (errno), ``stopped``, ``late`` (near the deadline), ``exit`` (the
        code as in subprocess), and ``gone`` after the end of the supervisor.
        """
        piece = self._line.recv(1 << 16)
        if not piece:
            return [{"gone": True}]
        *lines, self._received = (self._received + piece).split(b"\n")
        return [json.loads(line) for line in lines]

    def _tell(self, **what: Any) -> None:
        with contextlib.suppress(BrokenPipeError):  # events() reports that it is gone
            self._line.sendall(json.dumps(what).encode() + b"\n")

    def __enter__(self) -> Supervisor:
        return self

    def __exit__(self, *exception: object) -> None:
        self._line.close()
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self._process, 0)


def _finite(until: float) -> float | None:
    return until if math.isfinite(until) else None


def _run_supervisor(line: socket.socket, parent: int) -> NoReturn:
    """Run the forked process."""
    code = 70
    try:
        os.setpgid(0, 0)  # it must not receive signals of the terminal
        _Loop(line, parent).run()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


class _Loop:
    """Watches the connection, the command and the clock until the command or the holder ends."""

    def __init__(self, line: socket.socket, parent: int) -> None:
        self.line = line
        self.parent = parent
        self.received = b""
        self.process: subprocess.Popen[bytes] | None = None
        self.until = math.inf
        self.grace = 0.0
        self.kill_at = math.inf
        """Finite after TERM was sent."""
        self.woken, wake = os.pipe()
        for each in (self.woken, wake):
            os.set_blocking(each, False)
        for number in HEARD:
            if (
                signal.getsignal(number) is not signal.SIG_IGN
            ):  # ignored signals stay ignored in the command, as with nohup
                signal.signal(number, do_nothing)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)

    def run(self) -> None:
        poll = select.poll()
        poll.register(self.line, select.POLLIN)
        poll.register(self.woken, select.POLLIN)
        while True:
            for descriptor, _ in poll.poll(self._patience()):
                if descriptor == self.woken:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self.woken, 4096)
                elif not self._listen():
                    self._signal(signal.SIGKILL)
                    return
            if self._watch_command():
                return
            self._watch_clock()

    def _patience(self) -> float | None:
        """Return the milliseconds until the next action."""
        if self.process is None:
            return None
        at = self.kill_at if math.isfinite(self.kill_at) else self.until - self.grace
        return max((at - now()) * 1000, 0) + 1 if math.isfinite(at) else None

    def _listen(self) -> bool:
        """Handle messages of the holder. Return False after its end."""
        try:
            piece = self.line.recv(1 << 16)
        except ConnectionResetError:
            return False
        if not piece or len(self.received) > _MESSAGE_BYTES_MAX:
            return False
        *lines, self.received = (self.received + piece).split(b"\n")
        for line in lines:
            message = json.loads(line)
            if "until" in message:
                self.until = math.inf if message["until"] is None else message["until"]
            if "run" in message:
                self.grace = message["grace"]
                self._start(message["run"], message["environment"])
            if "signal" in message:
                self._signal(message["signal"])
            if "end" in message:
                self._end(now() + self.grace)
        return True

    def _start(self, command: list[str], environment: dict[str, str]) -> None:
        supervisor = os.getpid()
        terminal = is_foreground(self.parent)

        def before() -> None:  # this process has one thread, so anything may be done here
            os.setpgid(0, 0)
            if terminal:
                signal.signal(signal.SIGTTOU, signal.SIG_IGN)
                os.tcsetpgrp(0, os.getpid())
                signal.signal(signal.SIGTTOU, signal.SIG_DFL)
            die_with_parent(supervisor)

        try:
            # The command inherits the descriptors of Quorate's caller, as in `quorate lock job -- cat <(echo hi)`. The
            # exec closes those that Quorate has opened.
            self.process = subprocess.Popen(command, env=environment, preexec_fn=before, close_fds=False)
        except OSError as error:
            self._tell(failed=error.errno)
        else:
            self._tell(started=self.process.pid)

    def _watch_command(self) -> bool:
        """Return whether the command has ended and its exit was reported."""
        if self.process is None:
            return False
        process = self.process.pid
        if not os.waitid(os.P_PID, process, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            with contextlib.suppress(ChildProcessError):  # it has just exited
                if os.waitid(os.P_PID, process, os.WSTOPPED | os.WNOHANG):
                    self._tell(stopped=True)
            return False
        if math.isfinite(self.kill_at):
            # Kill remaining processes of the group. Its number is not reused before the exit code is collected.
            self._signal(signal.SIGKILL)
        self._tell(exit=self.process.wait())
        with contextlib.suppress(OSError):
            self.line.shutdown(socket.SHUT_WR)
            while self.line.recv(1 << 16):  # closing with unread input could lose the last message
                pass
        return True

    def _watch_clock(self) -> None:
        at = now()
        if at >= self.kill_at:
            self._signal(signal.SIGKILL)
            self.kill_at = at + 1.0  # repeat the signal until the end is seen
        elif self.process is not None and at >= self.until - self.grace and math.isinf(self.kill_at):
            self._tell(late=True)
            self._end(min(self.until, at + self.grace))

    def _end(self, kill_at: float) -> None:
        if math.isinf(self.kill_at):
            self._signal(signal.SIGTERM)
            self._signal(signal.SIGCONT)  # a stopped process would not handle the signal
            self.kill_at = kill_at

    def _signal(self, number: int) -> None:
        """Send a signal to the command's group, which exists until its exit code is collected."""
        if self.process is not None and self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, number)

    def _tell(self, **what: Any) -> None:
        with contextlib.suppress(OSError):
            self.line.sendall(json.dumps(what).encode() + b"\n")


def is_foreground(process: int) -> bool:
    """Return whether standard input is a terminal whose foreground is the group of this process."""
    try:
        return os.isatty(0) and os.tcgetpgrp(0) == os.getpgid(process)
    except OSError:
        return False
