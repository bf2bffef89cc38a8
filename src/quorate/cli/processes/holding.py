"""Run a command while a lock is held: forward signals to it, and terminate it if the lock is lost.

This module controls the supervisor process, which runs the command. It does not talk to the cluster: the caller
passes the remaining time of the lock, and a notifier for its loss.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from quorate._process.system import lease_clock, wait_readable
from quorate.cli.processes.children import shell_exit_code
from quorate.cli.processes.signals import do_nothing, handling
from quorate.cli.processes.supervisor import Supervisor, is_foreground

__all__ = ["EX_TEMPFAIL", "EX_UNAVAILABLE", "Notifier", "run_held"]

EX_UNAVAILABLE: Final = 69
"""The exit code if no node answers, as in flock(1) and sysexits.h."""
EX_TEMPFAIL: Final = 75
"""The exit code if the lock was lost and the command was terminated. In sysexits.h it means "try again later"."""
FORWARDED_SIGNALS: Final = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH,
)  # fmt: skip

Report = Callable[..., object]


class Notifier:
    """A pipe that wakes the main thread for signals and for notifications from other threads. A context manager."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()
        for descriptor in (self._read_end, self._write_end):
            os.set_blocking(descriptor, False)
        self.reason: str | None = None
        """The reason for the first notification, or None."""

    def fileno(self) -> int:
        return self._read_end

    def notify(self, reason: str) -> None:
        """Notify the main thread. Any thread may call it."""
        self.reason = self.reason or reason
        with contextlib.suppress(OSError):  # if the pipe is full, the main thread wakes anyway
            os.write(self._write_end, b"\0")

    def signals_received(self) -> list[int]:
        """Return the signals since the last call."""
        with contextlib.suppress(BlockingIOError):
            return [number for number in os.read(self._read_end, 4096) if number]
        return []

    @contextlib.contextmanager
    def signals(self) -> Iterator[None]:
        """Receive the signals that would end this process. Ignored ones stay ignored."""
        previous = signal.set_wakeup_fd(self._write_end, warn_on_full_buffer=False)
        try:
            with handling(FORWARDED_SIGNALS, do_nothing, keep_ignored=True):
                yield
        finally:
            signal.set_wakeup_fd(previous)

    def __enter__(self) -> Notifier:
        return self

    def __exit__(self, *exception: object) -> None:
        os.close(self._read_end)
        os.close(self._write_end)


def run_held(
    supervisor: Supervisor,
    notifier: Notifier,
    command: Sequence[str],
    *,
    environment: dict[str, str],
    remaining: Callable[[], float],
    lease: float,
    grace: float,
    report: Report,
) -> int:
    """Run the command until it ends, or until the lock is lost. Return the exit code for the shell.

    ``remaining`` returns the seconds for which the lock is certainly held. ``report(event, **fields)`` reports events.
    """
    with notifier.signals():
        supervisor.run(command, {**os.environ, **environment}, until=lease_clock() + remaining(), grace=grace)
        return _HeldCommand(supervisor, notifier, command, remaining, lease, report).run()


class _HeldCommand:
    def __init__(
        self,
        supervisor: Supervisor,
        notifier: Notifier,
        command: Sequence[str],
        remaining: Callable[[], float],
        lease: float,
        report: Report,
    ) -> None:
        self.supervisor = supervisor
        self.notifier = notifier
        self.command = command
        self.remaining = remaining
        self.lease = lease
        self.report = report
        self.has_terminal = is_foreground(os.getpid())
        self.group = 0
        self.is_lost = False

    def run(self) -> int:
        try:
            while True:
                wait_readable([self.supervisor.fileno(), self.notifier.fileno()], self.lease / 6)
                code = self._step()
                if code is not None:
                    return code
        finally:
            if self.has_terminal:
                _take_terminal(os.getpgrp())

    def _step(self) -> int | None:
        for number in self.notifier.signals_received():
            self.supervisor.forward(number)
        if self.notifier.reason is not None and not self.is_lost:
            self._mark_lost(self.notifier.reason)
            self.supervisor.end()
        elif not self.is_lost:
            self.supervisor.hold(lease_clock() + self.remaining())
        if wait_readable([self.supervisor.fileno()], 0):
            for event in self.supervisor.events():
                code = self._handle(event)
                if code is not None:
                    return code
        return None

    def _mark_lost(self, reason: str) -> None:
        self.is_lost = True
        self.report("lost", reason=reason)

    def _handle(self, event: dict[str, Any]) -> int | None:
        if "started" in event:
            self.group = event["started"]
            self.report("started", process=self.group)
        if "failed" in event:
            self.report("failed", command=self.command[0], reason=os.strerror(event["failed"]))
            return 127 if event["failed"] == errno.ENOENT else 126
        if "late" in event and not self.is_lost:
            self._mark_lost("the cluster did not answer until its lease was about to expire")
        if "stopped" in event and self.has_terminal:
            self._suspend()
        if "exit" in event:
            code = shell_exit_code(event["exit"])
            self.report("ended", code=code)
            return EX_TEMPFAIL if self.is_lost else code
        if "gone" in event:
            if self.group:
                with contextlib.suppress(OSError):
                    os.killpg(self.group, signal.SIGKILL)
            self.report("failed", command=self.command[0], reason="its supervisor process was killed")
            return EX_TEMPFAIL
        return None

    def _suspend(self) -> None:
        """After Ctrl-Z, stop this process too and return the terminal to the shell. The lock ends with its lease."""
        _take_terminal(os.getpgrp())
        self.report("stopped", lease=self.lease)
        os.kill(os.getpid(), signal.SIGSTOP)
        # The shell has resumed this process, in the foreground or in the background.
        if self.notifier.reason is None and self.remaining() > 0:
            if is_foreground(os.getpid()):
                _take_terminal(self.group)
            self.supervisor.forward(signal.SIGCONT)


def _take_terminal(group: int) -> None:
    """Make a process group the foreground of the terminal, even from the background."""
    with handling([signal.SIGTTOU], signal.SIG_IGN), contextlib.suppress(OSError):
        os.tcsetpgrp(0, group)
