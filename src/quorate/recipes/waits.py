"""Lets flows wait for a condition that other threads make true."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable
from typing import final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow
from quorate.errors import RequestTimeout

__all__ = ["Waits"]


@final
class Waits:
    """Like `threading.Condition`, for flows. It takes no lock, so signal handlers may use it."""

    __slots__ = ("_process", "_waits")

    def __init__(self) -> None:
        self._process = os.getpid()
        self._waits: set[Reply[None]] = set()

    def wake(self, _: object = None) -> None:
        """Let all waiting flows check their conditions. This also serves as the callback of a reply."""
        if self._process == os.getpid():
            for wait in set(self._waits):
                wait.set(None)

    def until(self, condition: Callable[[], object], timeout: float = math.inf) -> Flow[bool]:
        """Wait until the condition holds, and return True. Return False after ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        while not condition():
            if (left := deadline - time.monotonic()) <= 0:
                return False
            wait: Reply[None] = Reply(left)
            try:
                self._waits.add(wait)
                if condition():  # again, because a wake-up before the line above was missed
                    break
                with contextlib.suppress(RequestTimeout):
                    yield wait
            finally:
                self._waits.discard(wait)
                wait.set(None)  # removes the timer of a canceled task
        return True
