"""Remembers what a worker's threads run, so that the log can name the calls after a freeze.

The watchdog cannot run while another thread holds the GIL. By the time it runs again, that call may have returned.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, final

__all__ = ["ThreadActivity", "ThreadCall"]

LONG_CALL_SECONDS: Final = 0.25
ENDED_CALLS_MAX: Final = 64
"""How many of the calls that took longer than ``LONG_CALL_SECONDS`` are remembered after their end."""


class ThreadCall(NamedTuple):
    """A call of a plain function. ``thread_id`` is None if the call has ended."""

    name: str
    processor_seconds: float
    thread_id: int | None


@final
class ThreadActivity:
    """The current and the recent calls in a pool. Any thread may use it."""

    def __init__(self) -> None:
        self._running: dict[int, tuple[float, float, Callable[[], str], Callable[[], float | None]]] = {}
        self._ended: deque[tuple[float, float, ThreadCall]] = deque(maxlen=ENDED_CALLS_MAX)

    def run(
        self, function: Callable[[], None], describe: Callable[[], str], clock: Callable[[], float | None]
    ) -> float:
        """Call a function that does not raise, and return its processor time.

        ``clock`` is the result of ``thread_clock()`` in the calling thread.
        """
        thread_id, began_at, used_before = threading.get_ident(), time.monotonic(), time.thread_time()
        self._running[thread_id] = began_at, used_before, describe, clock
        function()
        used, now = time.thread_time() - used_before, time.monotonic()
        if now > began_at + LONG_CALL_SECONDS:
            self._ended.append((began_at, now, ThreadCall(describe(), used, None)))
        del self._running[thread_id]
        return used

    def list_calls_at(self, moment: float) -> list[ThreadCall]:
        """Return the calls that were running at a recent moment, those with the most processor time first."""
        calls = [
            ThreadCall(describe(), (clock() or used_before) - used_before, thread_id)
            for thread_id, (began_at, used_before, describe, clock) in dict(self._running).items()
            if began_at <= moment
        ]
        calls += [call for began_at, ended_at, call in self._ended.copy() if began_at <= moment <= ended_at]
        return sorted(calls, key=lambda call: -call.processor_seconds)
