"""The supervisor of a command: a small process that runs the command in its own process group, until a deadline.

`quorate lock` holds the lock, and the supervisor runs the command. The holder repeatedly sends the time until which the
lock is certainly held. Shortly before that deadline the supervisor sends SIGTERM to the group, and SIGKILL at the
deadline. So the command ends in time even if the holder hangs or is stopped.

If the holder is killed, a node releases its lock at once. The supervisor could be too slow then, or killed too, so the
kernel ends the group.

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
import traceback
from collections.abc import Sequence
from typing import Any, Final, NoReturn

from quorate._process.system import ChildGuard, GroupTie, die_with_parent, lease_clock, poll_child
from quorate.cli.processes.children import start_errno
from quorate.cli.processes.signals import do_nothing

__all__ = ["Supervisor", "is_foreground"]

_MESSAGE_BYTES_MAX: Final = 1 << 22
HANDLED_SIGNALS: Final = (
    signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip


class Supervisor:
    """The holder's end of the connection. ``fileno()`` is readable when :meth:`events` has events.

    Create it before the process has threads. It is a context manager: leaving it ends the supervisor and the command.
    """

    def __init__(self) -> None:
        self._connection, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self._received = b""
        self._tie = GroupTie()
        parent = os.getpid()
        sys.stdout.flush()
        sys.stderr.flush()
        self._pid = os.fork()
        if not self._pid:
            self._connection.close()
            _run_supervisor(child_end, parent, self._tie)
        child_end.close()

    def fileno(self) -> int:
        return self._connection.fileno()

    def run(self, command: Sequence[str], environment: dict[str, str], *, until: float, grace: float) -> None:
        """Start the command. ``until`` is as in :meth:`hold`. ``grace``: seconds between TERM and KILL."""
        self._send(run=list(command), environment=environment, until=_finite(until), grace=grace)

    def hold(self, until: float) -> None:
        """Allow the command to run until this time of :func:`~quorate._process.system.lease_clock`."""
        self._send(until=_finite(until))

    def forward(self, number: int) -> None:
        """Send a signal to the command's group."""
        self._send(signal=number)

    def end(self) -> None:
        """End the command: send TERM now, and KILL after the grace."""
        self._send(end=True)

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call.

        They are ``started`` (process), ``failed`` (errno), ``stopped``, ``late`` (near the deadline), ``exit`` (the
        code as in subprocess), and ``gone`` if the supervisor has exited.
        """
        data = self._connection.recv(1 << 16)
        if not data:
            return [{"gone": True}]
        *lines, self._received = (self._received + data).split(b"\n")
        return [json.loads(line) for line in lines]

    def _send(self, **message: Any) -> None:
        with contextlib.suppress(BrokenPipeError):  # events() reports that it is gone
            self._connection.sendall(json.dumps(message).encode() + b"\n")

    def __enter__(self) -> Supervisor:
        return self

    def __exit__(self, *exception: object) -> None:
        self._connection.close()
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self._pid, 0)
        self._tie.release()


def _finite(until: float) -> float | None:
    return until if math.isfinite(until) else None


def _run_supervisor(connection: socket.socket, parent: int, tie: GroupTie) -> NoReturn:
    """Run the forked process."""
    code = 70
    try:
        os.setpgid(0, 0)  # it must not receive signals from the terminal
        _Loop(connection, parent, tie).run()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


class _Loop:
    """Watches the connection, the command and the clock until the command or the holder ends."""

    def __init__(self, connection: socket.socket, parent: int, tie: GroupTie) -> None:
        self.tie = tie
        self.connection = connection
        self.parent = parent
        self.received = b""
        self.process: subprocess.Popen[bytes] | None = None
        self.guard: ChildGuard | None = None
        self.until = math.inf
        self.grace = 0.0
        self.kill_at = math.inf
        """When to send SIGKILL. Infinite until SIGTERM is sent."""
        self.wakeup_read, wakeup_write = os.pipe()
        for descriptor in (self.wakeup_read, wakeup_write):
            os.set_blocking(descriptor, False)
        for number in HANDLED_SIGNALS:
            # Ignored signals stay ignored in the command, as with nohup.
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, do_nothing)
        signal.set_wakeup_fd(wakeup_write, warn_on_full_buffer=False)

    def run(self) -> None:
        poll = select.poll()
        poll.register(self.connection, select.POLLIN)
        poll.register(self.wakeup_read, select.POLLIN)
        while True:
            for descriptor, _ in poll.poll(self._poll_timeout_ms()):
                if descriptor == self.wakeup_read:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self.wakeup_read, 4096)
                elif not self._receive():
                    self._signal(signal.SIGKILL)
                    return
            if self._check_command():
                return
            self._check_deadline()

    def _poll_timeout_ms(self) -> float | None:
        """Return the milliseconds until the next action."""
        if self.process is None:
            return None
        at = self.kill_at if math.isfinite(self.kill_at) else self.until - self.grace
        return max((at - lease_clock()) * 1000, 0) + 1 if math.isfinite(at) else None

    def _receive(self) -> bool:
        """Handle messages from the holder. Return False if it has exited."""
        try:
            data = self.connection.recv(1 << 16)
        except ConnectionResetError:
            return False
        if not data or len(self.received) > _MESSAGE_BYTES_MAX:
            return False
        *lines, self.received = (self.received + data).split(b"\n")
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
                self._terminate(lease_clock() + self.grace)
        return True

    def _start(self, command: list[str], environment: dict[str, str]) -> None:
        supervisor = os.getpid()
        has_terminal = is_foreground(self.parent)

        def before_exec() -> None:  # this process has one thread, so any code is safe after the fork
            os.setpgid(0, 0)
            self.tie.attach(os.getpid())
            if has_terminal:
                signal.signal(signal.SIGTTOU, signal.SIG_IGN)
                os.tcsetpgrp(0, os.getpid())
                signal.signal(signal.SIGTTOU, signal.SIG_DFL)
            die_with_parent(supervisor)

        try:
            # The command inherits the descriptors of Quorate's caller, as in `quorate lock job -- cat <(echo hi)`. The
            # exec closes those that Quorate has opened.
            self.process = subprocess.Popen(command, env=environment, preexec_fn=before_exec, close_fds=False)
        except OSError as error:
            self._send(failed=start_errno(error, command[0], environment))
        else:
            self.tie.close()
            self.guard = ChildGuard(self.process.pid)
            self._send(started=self.process.pid)

    def _check_command(self) -> bool:
        """Return whether the command has ended and its exit was reported."""
        if self.process is None:
            return False
        state = poll_child(self.process.pid)
        if state == "stopped":
            self._send(stopped=True)
        if isinstance(state, str):
            return False
        if math.isfinite(self.kill_at):
            # Kill remaining processes of the group. Its number is not reused while it has any.
            self._signal(signal.SIGKILL)
        if self.guard is not None:
            self.guard.release()
        self.process.wait()
        self._send(exit=state)
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_WR)
            while self.connection.recv(1 << 16):  # closing with unread input could lose the last message
                pass
        return True

    def _check_deadline(self) -> None:
        at = lease_clock()
        if at >= self.kill_at:
            self._signal(signal.SIGKILL)
            self.kill_at = at + 1.0  # repeat the signal until the command exits
        elif self.process is not None and at >= self.until - self.grace and math.isinf(self.kill_at):
            self._send(late=True)
            self._terminate(min(self.until, at + self.grace))

    def _terminate(self, kill_at: float) -> None:
        if math.isinf(self.kill_at):
            self._signal(signal.SIGTERM)
            self._signal(signal.SIGCONT)  # a stopped process would not handle the signal
            self.kill_at = kill_at

    def _signal(self, number: int) -> None:
        """Send a signal to the command's group, which exists until its exit code is collected."""
        if self.process is not None and self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, number)

    def _send(self, **message: Any) -> None:
        with contextlib.suppress(OSError):
            self.connection.sendall(json.dumps(message).encode() + b"\n")


def is_foreground(process: int) -> bool:
    """Return whether standard input is a terminal with the given process in its foreground."""
    try:
        return os.isatty(0) and os.tcgetpgrp(0) == os.getpgid(process)
    except OSError:
        return False
