"""The end of the interpreter, for threads that still wait for an answer.

Python first joins all other threads, and then closes our nodes and clients. So a thread that still waits is a daemon
thread, which is not expected to return. An error in it would only print a traceback after the last output of the
program.
"""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable
from typing import Any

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


def _end_python_before_openssl(uwsgi: Any) -> None:
    """In a worker of uWSGI that loads its program itself, let the interpreter end while OpenSSL still works.

    uWSGI ends Python in an exit handler of the C library, and the newest handler runs first. That would be the one that
    frees OpenSSL, so a node or client with a secret would crash as it stops. This registers uWSGI's handler once more.
    It does nothing the second time, unless an option keeps the interpreter alive.
    """
    import ctypes
    import hashlib

    hashlib.sha256()  # OpenSSL registers its handler at its first use
    program = ctypes.CDLL(None)
    if "skip-atexit-teardown" not in uwsgi.opt and hasattr(program, "uwsgi_python_atexit"):
        program["__cxa_atexit"](program.uwsgi_python_atexit, None, None)


_uwsgi: Any = sys.modules.get("uwsgi")
if hasattr(_uwsgi, "worker_id") and _uwsgi.worker_id():
    _end_python_before_openssl(_uwsgi)
