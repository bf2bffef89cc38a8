"""Saves and restores the process settings that one attempt could change in a way that breaks the next attempt.

Modules, their variables and the environment stay as they are, because tasks keep libraries and data loaded on purpose.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import signal
import sys
from typing import Any, Final, final

__all__ = ["ChildState"]

_RESTORED_SIGNALS: Final = (signal.SIGINT, signal.SIGCHLD, signal.SIGPIPE)
"""The signals whose handlers are restored after each attempt, because any task may receive them. Other handlers are
left alone, because a library may install its handler only once."""
_TIMERS: Final = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


@final
class ChildState:
    """A snapshot of this process's settings, taken by the constructor."""

    def __init__(self) -> None:
        self._unused_timers = [timer for timer in _TIMERS if not any(signal.getitimer(timer))]
        self._handlers = {number: signal.getsignal(number) for number in _RESTORED_SIGNALS}
        self._blocked_signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._directory = _current_directory()
        self._streams = _Stream("stdout"), _Stream("stderr")
        self._umask = os.umask(0o077)  # the umask can be read only by setting it
        os.umask(self._umask)

    def stop_timers(self) -> None:
        """Cancel the alarms that an attempt has left."""
        for timer in self._unused_timers:
            signal.setitimer(timer, 0)

    def restore(self) -> bool:
        """Restore all but the timers. Returns False if that is impossible, so that this child has to be replaced."""
        for number, handler in self._handlers.items():
            if handler is not None and signal.getsignal(number) != handler:
                signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked_signals)
        os.umask(self._umask)
        with contextlib.suppress(Exception):  # the attempt may have replaced sys.stdout with any object
            sys.stdout.flush()  # a child that is killed later would lose buffered output
        return all(stream.restore() for stream in self._streams) and self._restore_directory()

    def _restore_directory(self) -> bool:
        try:
            os.chdir(self._directory)
        except OSError:  # a deployment deleted the directory, which matters only if the attempt changed directory
            return _current_directory() in (self._directory, "")
        return True


def _current_directory() -> str:
    """Return the working directory, or an empty string if it has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""


@final
class _Stream:
    """A standard stream, by its name in :mod:`sys`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._stream = getattr(sys, name)
        self._descriptor = _descriptor_of(self._stream)

    def restore(self) -> bool:
        """Undo a redirection, and return whether the stream still works."""
        if self._is_reopened():
            self._stream = getattr(sys, self._name)  # dropping the new object would close the file
        setattr(sys, self._name, self._stream)
        if self._descriptor is None:
            return not getattr(self._stream, "closed", False)
        return _descriptor_of(self._stream) == self._descriptor

    def _is_reopened(self) -> bool:
        """Return whether an attempt has wrapped the same file in a new stream, for example to change the encoding."""
        stream = getattr(sys, self._name)
        is_new_file = stream is not self._stream and isinstance(stream, (io.TextIOWrapper, codecs.StreamWriter))
        return is_new_file and self._descriptor is not None and _descriptor_of(stream) == self._descriptor


def _descriptor_of(stream: Any) -> int | None:
    """Return a stream's file descriptor, or None if it has no open descriptor."""
    try:
        descriptor: int = stream.fileno()
        os.fstat(descriptor)
    except Exception:  # the app may have replaced the stream with any object
        return None
    return descriptor
