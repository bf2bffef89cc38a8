"""Starts and watches a :mod:`multiprocessing` process, however the host program has configured that module.

:mod:`multiprocessing` keeps its settings in global state, and starting a process changes some of them.
:func:`start_process` restores the settings afterward.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import sys
from multiprocessing import spawn
from multiprocessing.process import BaseProcess
from types import SimpleNamespace
from typing import Final

from quorate.engine.python import find_python
from quorate.engine.slot import Turn

__all__ = ["read_exit_code", "start_process"]

LOST_EXIT_CODE: Final = 255
"""The exit code that is reported if the real code cannot be read. asyncio uses the same value."""

_start_lock: Final = Turn()


def start_process(process: BaseProcess) -> None:
    """Start a process of the context ``spawn``. Raises OSError."""
    with _start_lock.taken(), contextlib.ExitStack() as undo:
        # multiprocessing forbids children in a daemon process, because they would outlive it. Our children exit with
        # their parent, so lift that restriction.
        parent = multiprocessing.current_process()
        undo.callback(setattr, parent, "daemon", parent.daemon)
        parent.daemon = process.daemon = False
        if multiprocessing.get_start_method(allow_none=True) is None:  # the host may want to set the method later
            undo.callback(multiprocessing.set_start_method, None, force=True)
        # The start of the resource tracker unblocks SIGINT and SIGTERM.
        undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, signal.pthread_sigmask(signal.SIG_BLOCK, ()))
        if not (executable := spawn.get_executable()) or os.fsdecode(executable) == sys.executable:
            undo.callback(spawn.set_executable, executable)
            spawn.set_executable(find_python())
        try:
            os.getcwd()
        except FileNotFoundError:
            # A deployment has deleted the working directory. The child can still inherit it, but `spawn` calls
            # os.getcwd(), which now raises. So give `spawn` a getcwd() that returns ".". Calling chdir() instead would
            # change the meaning of relative paths in all threads.
            undo.callback(vars(spawn).update, os=os)
            vars(spawn).update(os=SimpleNamespace(**vars(os) | {"getcwd": lambda: os.curdir}))
        process.start()


def read_exit_code(process: BaseProcess) -> int | None:
    """Return the exit code, or None while the process is alive.

    If the host ignores SIGCHLD or reaps all its children, ``process.exitcode`` alone would stay None forever.
    """
    assert process.pid is not None, "it has started"
    if process.exitcode is None:
        try:
            os.kill(process.pid, 0)
        except ProcessLookupError:
            if popen := getattr(process, "_popen", None):  # there is no public way to make multiprocessing forget it
                popen.returncode = LOST_EXIT_CODE
            return LOST_EXIT_CODE
        except PermissionError:  # the process is alive, but a task has changed its user id
            pass
    return process.exitcode
