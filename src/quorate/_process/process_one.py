"""The duties of process 1, which the command of a container has.

Process 1 inherits every orphan, and Linux drops the signals for which it has no handler. A command cannot simply reap
all children, because it would take exit codes from :mod:`subprocess`. So it continues in a child, and process 1 only
reaps and forwards signals. This runs before the slow imports, so it imports nothing of Quorate.
"""

from __future__ import annotations

import os
import signal
import threading
from typing import Final, NoReturn

__all__ = ["leave_process_one"]

_SI_KERNEL: Final = 0x80


def leave_process_one() -> None:
    """In process 1, return in a child. Do nothing elsewhere, or if there are threads, which a fork would lose."""
    if os.getpid() != 1 or threading.active_count() > 1:
        return
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # blocked signals are not dropped
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if command := os.fork():
        _supervise(command)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _supervise(command: int) -> NoReturn:
    while True:
        received = signal.sigwaitinfo(signal.valid_signals())
        if received.si_signo == signal.SIGCHLD:
            _reap(command)
        # A terminal sends Ctrl-C to both processes, but a hangup only to the leader of the session.
        elif received.si_code != _SI_KERNEL or received.si_signo == signal.SIGHUP:
            os.kill(command, received.si_signo)


def _reap(command: int) -> None:
    """Collect the children that have exited. If the command is one of them, exit with its code, as a shell does."""
    while True:
        child, status = os.waitpid(-1, os.WNOHANG)
        if child == 0:
            return
        if child == command:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
