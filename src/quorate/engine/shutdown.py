"""The end of the interpreter, for threads that still wait for an answer.

Python first joins all other threads, and then closes our nodes and clients. So a thread that still waits is a daemon
thread, which is not expected to return. An error in it would only print a traceback after the last output of the
program.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable

__all__ = ["at_end", "before_end", "is_over", "rest_if_over"]

_ended = threading.Event()
_preparations: list[Callable[[], None]] = []


def at_end(stop: Callable[[], None]) -> None:
    """Call ``stop`` at the end of the interpreter. It closes nodes or clients for whose answers threads may wait."""

    def end() -> None:
        try:
            _prepare()
        finally:
            _ended.set()
            stop()

    atexit.register(end)


def before_end(prepare: Callable[[], None]) -> None:
    """Call ``prepare`` at the end of the interpreter, while all nodes and clients still work."""
    _preparations.append(prepare)
    atexit.register(_prepare)


def _prepare() -> None:
    while _preparations:
        _preparations.pop()()


def is_over() -> bool:
    """Return whether this is a daemon thread at the end of the interpreter."""
    return _ended.is_set() and threading.current_thread().daemon


def rest_if_over() -> None:
    """Never return in a daemon thread at the end of the interpreter."""
    if is_over():
        threading.Event().wait()
