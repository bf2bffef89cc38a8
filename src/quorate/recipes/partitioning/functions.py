"""Calls the user's function for a partition: in a thread of its own, or as a task of the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable
from typing import Any, Final, final

from quorate._process.inherited import DaemonThread
from quorate.backends.reply import Reply
from quorate.client.callbacks import await_fully, refuse_unfinished
from quorate.recipes.partitioning.tenure import Call, Tenure

__all__ = ["TaskFunction", "ThreadFunction"]

_current_call: Final[contextvars.ContextVar[tuple[object, Reply[bool]] | None]] = contextvars.ContextVar(
    "quorate_partition_call", default=None
)
"""The function and the end of the call that runs. Tasks that the call starts inherit it."""


class _Function:
    """What both kinds of :class:`~quorate.recipes.partitioning.tenure.Function` share."""

    def __init__(self, function: Callable[[Any], object], handle: Callable[[Tenure], Any]) -> None:
        self._function = function
        self._handle = handle
        self._context = contextvars.copy_context()  # each call gets the variables of the code that has joined

    def handle(self, tenure: Tenure) -> Any:
        """Return the argument of the function."""
        return self._handle(tenure)

    def is_inside(self) -> bool:
        """Return whether a running call itself asks."""
        call = _current_call.get()
        return call is not None and call[0] is self and not call[1].done

    def _context_of(self, ended: Reply[bool]) -> contextvars.Context:
        context = self._context.copy()
        context.run(_current_call.set, (self, ended))
        return context


@final
class ThreadFunction(_Function):
    """A plain function. Its thread cannot be canceled, so it has only ``stopping`` to go by."""

    cancel_seconds = 0.0

    def start(self, tenure: Tenure) -> Call:
        """Begin a call."""
        ended: Reply[bool] = Reply()
        context = self._context_of(ended)

        def call() -> None:
            try:
                if not tenure.is_stopping():
                    refuse_unfinished(context.run(self._function, tenure.handle))
                ended.set(True)
            except BaseException as error:
                tenure.report(error)
                ended.set(False)

        try:
            DaemonThread(call, f"quorate-partition-{tenure.number}").start()
        except RuntimeError as error:  # no more threads
            tenure.report(error)
            ended.set(False)
        return Call(ended, lambda: None)


@final
class TaskFunction(_Function):
    """A coroutine function, which runs in the event loop that has created this object."""

    cancel_seconds = 1.0

    def __init__(self, function: Callable[[Any], object], handle: Callable[[Tenure], Any]) -> None:
        super().__init__(function, handle)
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[Reply[bool], asyncio.Task[bool]] = {}  # used only by the event loop

    def start(self, tenure: Tenure) -> Call:
        """Begin a call."""
        ended: Reply[bool] = Reply()

        async def call() -> bool:
            try:
                if not tenure.is_stopping():
                    await await_fully(self._function(tenure.handle))
            except (Exception, asyncio.CancelledError) as error:
                # A function that awaits a canceled task gets CancelledError too, and that is a failure.
                if isinstance(error, Exception) or not self._tasks[ended].cancelling():
                    tenure.report(error)
                return False
            return True

        def begin() -> None:
            name = f"quorate-partition-{tenure.number}"
            # It must not start eagerly, because `call` looks its task up.
            self._tasks[ended] = asyncio.Task(call(), name=name, context=self._context_of(ended))
            self._tasks[ended].add_done_callback(finish)

        def finish(task: asyncio.Task[bool]) -> None:
            del self._tasks[ended]
            ended.set(not task.cancelled() and task.exception() is None and task.result())

        def cancel() -> None:
            if (task := self._tasks.get(ended)) is not None:
                task.cancel()

        def in_loop(action: Callable[[], None]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(action)
                return
            ended.set(False)

        in_loop(begin)
        return Call(ended, lambda: in_loop(cancel))
