"""The settings of a child process that one attempt could change to the harm of the next.

Modules, their variables and the environment stay as they are, because tasks keep libraries and data loaded on purpose.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from typing import Final, final

__all__ = ["ChildState"]

_SIGNALS: Final = (signal.SIGINT, signal.SIGCHLD, signal.SIGPIPE)
"""These also reach code that has not asked for them. A library may set the handler of any other signal only once."""
_TIMERS: Final = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


@final
class ChildState:
    """The settings of this process at the time of the constructor."""

    def __init__(self) -> None:
        self._unused_timers = [timer for timer in _TIMERS if not any(signal.getitimer(timer))]
        self._handlers = {number: signal.getsignal(number) for number in _SIGNALS}
        self._blocked_signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._directory = os.getcwd()
        self._streams = sys.stdout, sys.stderr
        self._umask = os.umask(0o077)  # there is no call that only reads it
        os.umask(self._umask)

    def stop_timers(self) -> None:
        """Cancel the alarms that an attempt has left."""
        for timer in self._unused_timers:
            signal.setitimer(timer, 0)

    def restore(self) -> bool:
        """Undo the other changes. Returns False if that is impossible, so that this child has to be replaced."""
        for number, handler in self._handlers.items():
            if handler is not None and signal.getsignal(number) != handler:
                signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked_signals)
        os.umask(self._umask)
        with contextlib.suppress(Exception):  # the attempt may have put any object there
            sys.stdout.flush()  # a child that is killed later would lose buffered output
        sys.stdout, sys.stderr = self._streams
        try:
            os.chdir(self._directory)
        except OSError:  # a deployment has removed it, which matters only if the attempt has left it
            with contextlib.suppress(OSError):
                return os.getcwd() == self._directory
        return not any(getattr(stream, "closed", False) for stream in self._streams)
