"""Starts the tasks of a worker, each with clean context variables.

Many calls return without waiting, and a task costs as much as the rest of such a call. So the first step of an
invocation runs at once, in the name of a spare task: ``asyncio.current_task()`` and timeouts work as usual. If the
coroutine has to wait, the spare becomes its task for good. asyncio documents the two functions that allow this under
"Task lifetime support".
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
import time
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Coroutine, Generator
from operator import attrgetter
from typing import Any, Final, Protocol, final

from quorate.app.model.context import current
from quorate.app.model.headers import current_headers

__all__ = ["Tasks"]

_ENDED: Final = object()


class Steps(Protocol):
    """Where the steps of a coroutine after its first one are timed."""

    resumed_at: float
    resumed_seconds: float


class _Wrapper(Coroutine[Any, Any, Any]):
    """Stands between a task and its coroutine.

    This is a class because an ``async def`` that is cancelled before it starts could not pass the cancellation on.
    """

    coroutine: Any

    def close(self) -> None:
        self.coroutine.close()

    def __await__(self) -> Generator[Any, None, None]:
        raise TypeError("only its task runs this coroutine")

    # Debuggers and AnyIO inspect the coroutine of a task. __getattr__ would slow down all other attributes.
    cr_await = property(attrgetter("coroutine.cr_await"))
    cr_code = property(attrgetter("coroutine.cr_code"))
    cr_frame = property(attrgetter("coroutine.cr_frame"))
    cr_running = property(attrgetter("coroutine.cr_running"))
    cr_suspended = property(attrgetter("coroutine.cr_suspended"))


@final
class _WithoutExit(_Wrapper):
    """A task of user code. asyncio would let its SystemExit end the event loop."""

    def __init__(self, coroutine: Any) -> None:
        self.coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._step(self.coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        return self._step(self.coroutine.throw, error)

    def _step(self, method: Any, argument: Any) -> Any:
        try:
            return method(argument)
        except SystemExit as error:
            raise RuntimeError(f"a task raised {error!r}, which does not end a worker") from error


@final
class _TaskFactory:
    """Wraps the tasks that invocations create, and leaves all others to the loop's former factory."""

    def __init__(self, former: Any) -> None:
        self._former = former

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        if current.get() is not None and asyncio.iscoroutine(coroutine):
            coroutine = _WithoutExit(coroutine)
        if self._former is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return self._former(loop, coroutine, **options)


@final
class _Spare(_Wrapper):
    """The coroutine of a spare task: it idles until it adopts one that has made its first step."""

    _steps: Steps

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.coroutine = None
        self.context: contextvars.Context | None = None
        self.idle = loop.create_future()
        self._first: tuple[Any, ...] = ()
        self.task = asyncio.Task(self, loop=loop, name="quorate.app invocation")

    def adopt(self, awaited: Any, context: contextvars.Context, steps: Steps) -> None:
        self.context, self._first, self._steps = context, (awaited,), steps
        if not self.idle.done():
            self.idle.set_result(None)

    def send(self, value: Any) -> Any:
        if self.context is not None and not self._first:
            steps = self._steps
            steps.resumed_at = time.monotonic()
            awaited = self.context.run(self.coroutine.send, value)
            steps.resumed_seconds += time.monotonic() - steps.resumed_at
            return awaited
        (awaited,), self._first = self._first or (self.idle,), ()
        if asyncio.isfuture(awaited):
            awaited._asyncio_future_blocking = True  # as Future.__await__ sets it; another task may have reset it
        return awaited

    def throw(self, error: Any, *_: Any) -> Any:
        if self.context is None:
            self.idle.cancel()
            raise error
        if self._first and asyncio.isfuture(self._first[0]) and self._first[0].cancel():  # as Task.cancel() does
            return self.send(None)
        self._first, self._steps.resumed_at = (), time.monotonic()
        try:
            return self.context.run(self.coroutine.throw, error)
        finally:
            del error  # in Python 3.12 its traceback leads to this frame, and the cycle keeps the coroutine's variables


@final
class Tasks:
    """The tasks of one worker."""

    def __init__(self) -> None:
        self.loop: Final = asyncio.get_running_loop()
        if not isinstance(self.loop.get_task_factory(), _TaskFactory):
            self.loop.set_task_factory(_TaskFactory(self.loop.get_task_factory()))
        self._context = contextvars.copy_context()
        self._context.run(current.set, None)
        self._context.run(current_headers.set, None)
        self._spare: _Spare | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def start_now(self, coroutine: Coroutine[Any, Any, None], steps: Steps) -> asyncio.Task[None] | None:
        """Run the first step of a coroutine. Returns its task, or None if it has ended. No task may be running."""
        spare = self._spare
        if spare is None or spare.idle.done():
            spare = self._spare = _Spare(self.loop)
        spare.coroutine, context = coroutine, self._context.copy()
        task = spare.task
        references = sys.getrefcount(task)
        _enter_task(self.loop, task)
        try:
            awaited = context.run(next, coroutine.__await__(), _ENDED)  # cheaper than catching StopIteration
        finally:
            _leave_task(self.loop, task)
        if awaited is _ENDED:
            if sys.getrefcount(task) != references:  # the code has kept its task, and might cancel it later
                spare.idle.cancel()
            return None
        spare.adopt(awaited, context, steps)
        self._spare = None
        del spare.task  # no reference cycle is left for the garbage collector
        return task

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, until it ends or the worker stops."""
        task: asyncio.Task[None] = self._context.copy().run(asyncio.Task, coroutine, loop=self.loop)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Cancel the background tasks, and give them a moment to end."""
        tasks = [*self._tasks, *([] if self._spare is None else [self._spare.task])]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=1.0)
