"""Ends a child process together with its parent."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from typing import Final

__all__ = ["die_with_parent"]

PR_SET_PDEATHSIG: Final = 1

_prctl = None
with contextlib.suppress(OSError, AttributeError):
    _prctl = ctypes.CDLL(None).prctl  # looked up now, because loading a library between fork and exec can deadlock


def die_with_parent(parent: int) -> None:
    """Let the kernel kill this process when its parent exits, even if this process is stopped (Linux only).

    The kernel watches the thread that started this process, so that thread must live as long as the process.
    """
    if sys.platform == "linux":
        if _prctl is not None:
            _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os.kill(os.getpid(), signal.SIGKILL)  # the parent exited before this call
