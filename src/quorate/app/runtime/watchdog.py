"""Notices that the event loop of a worker is blocked, and names the code that blocks it or may have held the GIL."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from types import CodeType
from typing import Any, Final, final

from quorate._process.inherited import DaemonThread
from quorate._process.system import thread_clock
from quorate.app.model.thread_activity import ThreadActivity, ThreadCall
from quorate.app.runtime._stacks import FrameCopy, copy_stack

__all__ = ["Watchdog"]

BLOCKED_SECONDS: Final = 1.0
BEAT_SECONDS: Final = 0.2
REST_SECONDS: Final = 0.5
"""The pause between two looks of the thread while the process is idle. It is awake again before a report is due."""
LATE_SECONDS: Final = 0.02
"""A beat that is later than this shows that the loop has not read its sockets for a while."""
FRAMES_SHOWN: Final = 12
CALLS_SHOWN: Final = 8
BUSY_SHARE: Final = 0.05
"""The share of a freeze for which a thread must have used the processor to count as busy.

The value is low, because even a busy thread gets little processor time on a loaded machine.
"""
_STANDARD_LIBRARY: Final = os.path.dirname(inspect.__file__)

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
        self.on_starved: Callable[[], None] = lambda: None
        """Called in the watchdog's thread when the loop is late only because it is waiting for the GIL."""
        self.threads = ThreadActivity()
        """What the worker's other threads run."""
        self._loop_clock = thread_clock()
        self._on_block = on_block
        self._unblocked_at = -math.inf
        self._names_by_code: dict[CodeType, list[str]] = {}
        for name, function in functions:
            if code := getattr(inspect.unwrap(function), "__code__", None):
                self._names_by_code.setdefault(code, []).append(name)  # components may inherit the same method
        self._loop_starters = _code_around_loop()
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._stopped = threading.Event()
        self._was_late = False
        self._beats = (0.0, 0.0)
        """The times of the last two beats."""
        self._beat_due = time.monotonic() + BEAT_SECONDS
        self._timer = self._loop.call_later(BEAT_SECONDS, self._beat)
        self._thread = DaemonThread(self._watch, "quorate.app watchdog")
        self._thread.start()

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()
        self._stopped.set()
        self._thread.join()

    def has_stalled(self, now: float) -> bool:
        """Return whether the loop is late, or was so at its last beat."""
        return self._was_late or now > self._beat_due + LATE_SECONDS

    def was_blocked(self) -> bool:
        """Return whether the loop has just been blocked for a long time."""
        now = time.monotonic()
        return now > self._beat_due + BLOCKED_SECONDS or now < self._unblocked_at + BLOCKED_SECONDS

    def _beat(self) -> None:
        now = time.monotonic()
        if now > self._beat_due + BLOCKED_SECONDS:
            self._unblocked_at = now
        self._beats = self._beats[1], now
        self._was_late, self._beat_due = now > self._beat_due + LATE_SECONDS, now + BEAT_SECONDS
        self._timer = self._loop.call_later(BEAT_SECONDS, self._beat)

    def _watch(self) -> None:
        seen = reported = 0.0
        looked_at, loop_used = time.monotonic(), self._loop_clock() or 0.0
        pause, used = BEAT_SECONDS / 2, time.process_time()
        while not self._stopped.wait(pause):
            due, now = self._beat_due, time.monotonic()
            # If this thread woke up late, it had to wait for the GIL, as the event loop does.
            is_late = now - looked_at > pause + LATE_SECONDS
            if is_late and now > due + BEAT_SECONDS and not self._user_frames(self._loop_frames()):
                self.on_starved()
            loop_used_before, loop_used = loop_used, self._loop_clock() or 0.0
            ran_at = max([looked_at, *(beat for beat in self._beats if beat < looked_at + pause)])
            if now > ran_at + BLOCKED_SECONDS and self._report_freeze(ran_at, now, loop_used - loop_used_before):
                reported = due
            used_before, used = used, time.process_time()
            is_idle = not is_late and now < due + LATE_SECONDS and used - used_before < BUSY_SHARE * pause
            looked_at, pause = now, min(REST_SECONDS, BLOCKED_SECONDS / 2) if is_idle else BEAT_SECONDS / 2
            if due != reported and (seconds := time.monotonic() - due) >= BLOCKED_SECONDS - BEAT_SECONDS / 2:
                # If none of the user's registered functions is on the stack, report only at the second look. The whole
                # process may just have been paused.
                if self._report(seconds + BEAT_SECONDS / 2, needs_method=due != seen):
                    reported = due
                seen = due

    def _loop_frames(self) -> list[tuple[FrameCopy, int]]:
        return copy_stack(self._thread_id)

    def _user_frames(self, frames: list[tuple[FrameCopy, int]]) -> list[tuple[CodeType, int]]:
        """Return the code object and line number of each frame of the program or its libraries, innermost first."""
        return [
            (frame.f_code, line)
            for frame, line in frames
            if _is_user_code(frame) and frame.f_code not in self._loop_starters
        ]

    def _report_freeze(self, began_at: float, ended_at: float, loop_processor_seconds: float) -> bool:
        """Log the plain functions that ran during a freeze. Return False if the event loop may have caused it."""
        seconds, calls = ended_at - began_at, self.threads.list_calls_at((began_at + ended_at) / 2)
        busy_seconds = BUSY_SHARE * seconds
        # BEAT_SECONDS allows for the loop's normal work just before and after the freeze.
        if not calls or loop_processor_seconds > busy_seconds + BEAT_SECONDS:
            return False
        may_be_loop = calls[0].processor_seconds < busy_seconds and self._user_frames(self._loop_frames())
        names = [self._describe(call) for call in calls[:CALLS_SHOWN]]
        if len(calls) > CALLS_SHOWN:
            names.append(f"and {len(calls) - CALLS_SHOWN} more")
        _log.warning(
            "this worker was frozen for %.1f s: a thread has held the GIL, or the process was paused. Move code that "
            "holds the GIL to a task with process=True. Its threads were running: %s",
            seconds, "; ".join(names),
        )  # fmt: skip
        return not may_be_loop

    def _describe(self, call: ThreadCall) -> str:
        text = call.name
        if call.thread_id is not None and (places := self._user_frames(copy_stack(call.thread_id))):
            code, line = _innermost_app_frame(places)
            text += f", now at {code.co_filename}:{line}"
        return f"{text}, with {call.processor_seconds:.1f} s of processor time" if call.processor_seconds else text

    def _report(self, seconds: float, *, needs_method: bool) -> bool:
        if not (frames := self._loop_frames()) or not self._loop.is_running():
            return False
        places = self._user_frames(frames)
        methods = [(code, line) for code, line in places if code in self._names_by_code]
        if needs_method and not methods:
            return False
        self._on_block(asyncio.current_task(self._loop))
        shown: Any = reversed(frames[:FRAMES_SHOWN])  # a copy has all that traceback reads of a frame
        stack = "".join(traceback.StackSummary.extract(shown).format()).rstrip()
        if not places:
            _log.warning(
                "the event loop has been blocked for %.1f s although it runs none of the program's code, so its worker "
                "serves nothing and may lose its slots; check whether the machine is overloaded, or a thread holds the "
                "GIL, as compiled code does that belongs in a task with process=True\n%s",
                seconds, stack,
            )  # fmt: skip
            return True
        code, line = methods[0] if methods else _innermost_app_frame(places)
        advice = "a plain `def` method or to asyncio.to_thread()"
        if any(frame.f_globals.get("__name__") == "quorate.app.workflows.replay.replay" for frame, _ in frames):
            advice = "a plain `def` @q.step"  # run() may not use a thread
        _log.warning(
            "%s has blocked the event loop for %.1f s at %s:%s, so its worker serves nothing and may lose its slots; "
            "move the work to %s\n%s",
            " or ".join(self._names_by_code[methods[-1][0]]) if methods else f"{code.co_name}()", seconds,
            code.co_filename, line, advice, stack,
        )  # fmt: skip
        return True


def _innermost_app_frame(places: list[tuple[CodeType, int]]) -> tuple[CodeType, int]:
    """Return the innermost frame of the app's own code, or else the innermost frame of a library."""
    return next((place for place in places if "site-packages" not in place[0].co_filename), places[0])


def _is_user_code(frame: FrameCopy) -> bool:
    """Return whether a frame belongs to the program or to one of its libraries, and not to Python or Quorate."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    if package in sys.stdlib_module_names:  # the program may have a module of the same name
        return not frame.f_code.co_filename.startswith((_STANDARD_LIBRARY, "<frozen "))
    return package not in ("quorate", "uvloop")


def _code_around_loop() -> set[CodeType]:
    """Return the functions that have started the running event loop, such as the program's ``main``."""
    codes = [frame.f_code for frame, _ in traceback.walk_stack(None)]
    return set(itertools.takewhile(lambda code: not code.co_flags & inspect.CO_COROUTINE, reversed(codes)))
