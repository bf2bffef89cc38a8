"""Ends the process of a worker that has stopped, although user code still runs. Only our own commands do that."""

from __future__ import annotations

import atexit
import contextlib
import logging
import multiprocessing
import os
import sys
import threading
from typing import Final

__all__ = ["force_exit_soon"]

EXIT_SECONDS: Final = 5.0
"""How long the process waits for its threads and asyncio tasks after its workers have stopped."""

_log = logging.getLogger("quorate.app")


def force_exit_soon(code: int) -> threading.Timer:
    """Start and return a timer that exits with ``code``, unless all threads have ended before."""
    timer = threading.Timer(EXIT_SECONDS, _exit, [code])
    timer.daemon = True
    timer.start()
    atexit.register(timer.cancel)  # this runs when the threads have ended, and before the program's own exit handlers
    return timer


def _exit(code: int) -> None:
    _log.warning("exiting although code of the app still runs; another worker repeats the unfinished tasks")
    for child in multiprocessing.active_children():
        child.kill()
    with contextlib.suppress(OSError, ValueError):  # standard output is closed
        sys.stdout.flush()
    os._exit(code)
