"""The timers of a run's event loop, on which the sleeps and timeouts of asyncio and AnyIO are built.

A timer is a ``Step`` of the kind "sleep", and gets an entry in the journal only if it fires. Its key is ``timer@P#N``:
it is the Nth timer that the code has started after receiving the outcome at journal position P. So adding a timeout to
the code, or removing one, does not change the keys of the timers that start after later outcomes.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, Final, final

from quorate.app.core.asyncio_internals import (
    arguments_of,
)
from quorate.app.workflows.replay.loop import RunLoop, RunTask
from quorate.app.workflows.replay.steps import Step

__all__ = ["TIMER", "Timers"]

TIMER: Final = "timer@"
"""The prefix of a timer's key."""


@final
class _Handle(asyncio.TimerHandle):
    __slots__ = ("key", "task", "timers")

    key: str
    task: RunTask | None
    timers: Timers

    def cancel(self) -> None:
        self.timers.remove(self.key)
        super().cancel()


@final
class Timers:
    """The asyncio timers of one execution of ``run()``. Each stays in ``waits`` until it fires or is canceled."""

    def __init__(self, loop: RunLoop, waits: dict[str, Step]) -> None:
        self._loop: Final = loop
        self._waits: Final = waits
        self._handles: Final[dict[str, _Handle]] = {}
        self._last_position = self._count_at_position = 0
        """The journal position at which the latest timer was created, and how many were created there."""

    def __contains__(self, key: str) -> bool:
        return key in self._handles

    def create(
        self, position: int, line: str, when: float, callback: Any, arguments: tuple[Any, ...], context: Any
    ) -> tuple[_Handle, Step]:
        """Create a timer, but do not start it. Return its handle and its Step. Raises ValueError if ``when`` is NaN."""
        if math.isnan(when):
            raise ValueError("invalid time of a timer: it is not a number")
        self._count_at_position = self._count_at_position + 1 if position == self._last_position else 1
        self._last_position = position
        handle, step = _Handle(when, callback, arguments, self._loop, context), Step("sleep", "timer", line, bytes)
        step.target = f"{TIMER}{position}"
        step.key = f"{step.target}#{self._count_at_position}"
        step.since, step.position = self._loop.now, position
        step.until = None if when == math.inf else max(when, self._loop.now)
        handle.key, handle.task, handle.timers = step.key, None, self
        return handle, step

    def start(self, handle: _Handle, step: Step, task: asyncio.Task[Any] | None) -> None:
        """Add a timer to the replay's ``waits``. ``task`` is the asyncio task that has created the timer."""
        self._handles[step.key], self._waits[step.key] = handle, step
        if isinstance(task, RunTask):
            arguments = arguments_of(handle)
            if arguments and isinstance(arguments[0], asyncio.Future):  # as in asyncio.sleep()
                task.wait, step.future = step, arguments[0]
            if step.until is not None:
                handle.task = task
                task.timers += 1

    def fire(self, key: str) -> bool:
        """Schedule the callback of a timer, and return True. Return False if the key does not belong to a timer."""
        handle = self._handles.pop(key, None)
        if handle is not None:
            if handle.task is not None:
                handle.task.timers -= 1
            self._loop.schedule(handle)
        return handle is not None

    def remove(self, key: str) -> None:
        """Remove a timer from the replay's ``waits``, if it is there."""
        handle = self._handles.pop(key, None)
        if handle is not None and handle.task is not None:
            handle.task.timers -= 1
        self._waits.pop(key, None)

    def cancel_all(self) -> None:
        """Cancel the timers that are still running after all asyncio tasks of ``run()`` have ended."""
        for handle in list(self._handles.values()):
            handle.cancel()
