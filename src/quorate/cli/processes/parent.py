"""The connection between `quorate up` and each node that it started: a socket pair.

The parent sends one byte, and the child answers with one line of JSON: its status, and the duration of a quorum round
trip. When the parent exits, the child reads end-of-file and stops. If the child is paused, it is killed.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from quorate.errors import QuorateError

__all__ = ["ParentWatch"]

ROUND_SECONDS: Final = 0.3
"""The time to wait for a quorum before the status reports that there is none."""


class ParentWatch:
    """The child's end. ``status`` and ``barrier`` call the node. ``stop`` runs when the parent exits."""

    def __init__(
        self,
        descriptor: int,
        *,
        status: Callable[[], dict[str, Any]],
        barrier: Callable[[float], object],
        stop: Callable[[], object],
    ) -> None:
        self._connection = socket.socket(fileno=descriptor)
        self._connection.setblocking(True)
        self._status = status
        self._barrier = barrier
        self._stop = stop
        threading.Thread(target=self._run, name="quorate-parent-watch", daemon=True).start()

    def _run(self) -> None:
        with contextlib.suppress(OSError):
            while self._connection.recv(64):
                self._connection.sendall(json.dumps(self._reply()).encode() + b"\n")
        self._stop()

    def _reply(self) -> dict[str, Any]:
        try:
            started = time.perf_counter()
            try:
                self._barrier(ROUND_SECONDS)
                round_seconds: float | None = time.perf_counter() - started
            except QuorateError:
                round_seconds = None
            return {**self._status(), "round_seconds": round_seconds}
        except QuorateError as error:
            return {"error": str(error)}
