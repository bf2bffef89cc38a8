"""The connection between `quorate up` and each node that it started: a socket pair.

The parent sends one byte, and the child answers with one line of JSON: its status, and how long a round to the quorum
took. When the parent ends, the child reads the end of the stream and stops. The kernel kills a child that cannot read.
This module does not start processes and does not use terminals.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from quorate.errors import QuorateError

__all__ = ["ParentWatch", "die_with_parent"]

ROUND_SECONDS: Final = 0.3
"""The time to wait for a quorum before the status reports that there is none."""
PR_SET_PDEATHSIG: Final = 1


def die_with_parent(parent: int) -> None:
    """Let the kernel kill this process when its parent ends, even if this process is stopped (Linux only)."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os.kill(os.getpid(), signal.SIGKILL)  # the parent ended before this call


class ParentWatch:
    """The child's end. ``status`` and ``barrier`` are functions of the node. The end of the parent calls ``stop``."""

    def __init__(
        self,
        descriptor: int,
        *,
        status: Callable[[], dict[str, Any]],
        barrier: Callable[[float], object],
        stop: Callable[[], object],
    ) -> None:
        self._line = socket.socket(fileno=descriptor)
        self._line.setblocking(True)
        self._status = status
        self._barrier = barrier
        self._stop = stop
        threading.Thread(target=self._run, name="quorate-parent-watch", daemon=True).start()

    def _run(self) -> None:
        with contextlib.suppress(OSError):
            while self._line.recv(64):
                self._line.sendall(json.dumps(self._answer()).encode() + b"\n")
        self._stop()

    def _answer(self) -> dict[str, Any]:
        try:
            begin = time.perf_counter()
            try:
                self._barrier(ROUND_SECONDS)
                took: float | None = time.perf_counter() - begin
            except QuorateError:
                took = None
            return {**self._status(), "round_seconds": took}
        except QuorateError as error:
            return {"error": str(error)}
