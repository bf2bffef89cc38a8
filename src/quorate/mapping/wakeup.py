"""An event that a flow can wait for."""

from __future__ import annotations

import math
from typing import final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow

__all__ = ["Wakeup"]


class _Wait(Reply[None]):
    def expire(self) -> None:
        self.set(None)  # a timeout is not an error


@final
class Wakeup:
    """Wakes one waiting flow. Like `threading.Event`, but each wait clears it. Any thread may call :meth:`set`.

    >>> from quorate.client.flow import run
    >>> wakeup = Wakeup()
    >>> wakeup.set()
    >>> run(wakeup.wait())
    >>> run(wakeup.wait(0.001))
    """

    def __init__(self) -> None:
        self._is_set = False
        self._wait: _Wait | None = None

    def set(self) -> None:
        """End the current wait, or the next one."""
        self._is_set = True
        if (wait := self._wait) is not None:
            wait.set(None)

    def wait(self, timeout: float = math.inf) -> Flow[None]:
        """Wait for :meth:`set`, at most ``timeout`` seconds."""
        wait = self._wait = _Wait(timeout)
        try:
            if not self._is_set:
                yield wait
        finally:
            wait.set(None)  # removes the timer of a canceled task
        self._is_set = False
