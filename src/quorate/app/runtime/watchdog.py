"""Notices that the event loop of a worker is blocked, and names the code that blocks it."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from types import CodeType
from typing import Any, Final, final

__all__ = ["Watchdog"]

BLOCKED_SECONDS: Final = 1.0
BEAT_SECONDS: Final = 0.2
LATE_SECONDS: Final = 0.02
"""A beat that is later than this shows that the loop has not read its sockets for a while."""
FRAMES_SHOWN: Final = 12

_log = logging.getLogger("quorate.app")


@final
class Watchdog:
    """A timer in the running event loop, and a thread that watches it.

    ``functions`` are the user's functions, each with its name for the log. The thread calls ``on_block`` with the task
    that blocks the loop.
    """

    def __init__(
        self, functions: Iterable[tuple[str, Callable[..., Any]]], on_block: Callable[[asyncio.Task[Any] | None], None]
    ) -> None:
        self._on_block = on_block
        self._unblocked_at = -math.inf
        self._names: dict[CodeType, list[str]] = {}
        for name, function in functions:
            if code := getattr(inspect.unwrap(function), "__code__", None):
                self._names.setdefault(code, []).append(name)  # components may inherit the same method
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._stopped = threading.Event()
        self._was_late = False
        self._due = time.monotonic() + BEAT_SECONDS
        self._timer = self._loop.call_later(BEAT_SECONDS, self._beat)
        self._thread = threading.Thread(target=self._watch, name="quorate.app watchdog", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()
        self._stopped.set()
        self._thread.join()

    def has_stalled(self, now: float) -> bool:
        """Return whether the loop is late, or was so at its last beat."""
        return self._was_late or now > self._due + LATE_SECONDS

    def was_blocked(self) -> bool:
        """Return whether the loop has just been blocked for a long time."""
        now = time.monotonic()
        return now > self._due + BLOCKED_SECONDS or now < self._unblocked_at + BLOCKED_SECONDS

    def _beat(self) -> None:
        now = time.monotonic()
        if now > self._due + BLOCKED_SECONDS:
            self._unblocked_at = now
        self._was_late, self._due = now > self._due + LATE_SECONDS, now + BEAT_SECONDS
        self._timer = self._loop.call_later(BEAT_SECONDS, self._beat)

    def _watch(self) -> None:
        seen = reported = 0.0
        while not self._stopped.wait(BEAT_SECONDS / 2):
            due = self._due
            if due != reported and (seconds := time.monotonic() - due) >= BLOCKED_SECONDS - BEAT_SECONDS / 2:
                # Without a method in the stack, look twice: the whole process may just have been paused.
                if self._report(seconds + BEAT_SECONDS / 2, needs_method=due != seen):
                    reported = due
                seen = due

    def _report(self, seconds: float, *, needs_method: bool) -> bool:
        innermost = sys._current_frames().get(self._thread_id)
        if innermost is None or not self._loop.is_running():
            return False
        frames = list(traceback.walk_stack(innermost))
        ours = [(frame.f_code, line) for frame, line in frames if frame.f_code in self._names]
        if needs_method and not ours:
            return False
        self._on_block(asyncio.current_task(self._loop))
        code, line = ours[0] if ours else (innermost.f_code, frames[0][1])
        _log.warning(
            "%s has blocked the event loop for %.1f s at %s:%s, so its worker serves nothing and will lose its slots; "
            "move the work to a plain `def` method or to asyncio.to_thread()\n%s",
            " or ".join(self._names[ours[-1][0]]) if ours else f"{code.co_name}()", seconds, code.co_filename, line,
            "".join(traceback.StackSummary.extract(reversed(frames[:FRAMES_SHOWN])).format()).rstrip(),
        )  # fmt: skip
        return True
