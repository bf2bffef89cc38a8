"""SIGTERM and SIGINT for commands that run until a signal."""

from __future__ import annotations

import contextlib
import select
import signal
import socket
from typing import Any

__all__ = ["Signals"]


class Signals:
    """Waits for SIGTERM, SIGINT or a call of :meth:`wake`."""

    def __init__(self) -> None:
        self._reading, self._writing = socket.socketpair()
        self._reading.setblocking(False)
        self._writing.setblocking(False)
        self.stopping = False
        self._before: list[Any] = []

    def __enter__(self) -> Signals:
        self._before = [(each, signal.signal(each, self._note)) for each in (signal.SIGTERM, signal.SIGINT)]
        self._wakeup = signal.set_wakeup_fd(self._writing.fileno(), warn_on_full_buffer=False)
        return self

    def __exit__(self, *exception: object) -> None:
        signal.set_wakeup_fd(self._wakeup)
        for each, before in self._before:
            signal.signal(each, before)
        self._reading.close()
        self._writing.close()

    def _note(self, number: int, frame: object) -> None:
        self.stopping = True

    def wake(self) -> None:
        """End the wait. Any thread may call it."""
        self.stopping = True
        with contextlib.suppress(OSError):
            self._writing.send(b"!")

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds``. Return whether to stop."""
        if not self.stopping:
            select.select([self._reading], [], [], seconds)
        return self.stopping
