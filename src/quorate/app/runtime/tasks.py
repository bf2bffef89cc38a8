"""The tasks of a worker, each with clean context variables. ``core/worker/tasks.pxi`` starts those of invocations."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from operator import attrgetter
from typing import Any, Final, final
from weakref import WeakSet

from quorate.app.common.durations import FOREVER_SECONDS
from quorate.app.common.variables import current_headers
from quorate.app.core._core import Starter
from quorate.app.model.context import current
from quorate.app.stats.sentry import fork_sentry_scopes

__all__ = ["Tasks"]

FAILURE_SECONDS: Final = 5.0
"""The pause of a background loop after an unexpected exception."""
CLOSE_SECONDS: Final = 1.0
"""How long a worker that stops waits for its canceled tasks."""

_log = logging.getLogger("quorate.app")
_guarding_factories: Final = WeakSet[Any]()


@final
class _WithoutExit(Coroutine[Any, Any, Any]):
    """Wraps the coroutine of a user's task, because asyncio would let a SystemExit end the event loop.

    This is a class because an ``async def`` that is cancelled before it starts could not pass the cancellation on.
    """

    def __init__(self, coroutine: Any) -> None:
        self.coroutine = coroutine
        self.__name__ = self.__qualname__ = getattr(coroutine, "__qualname__", type(coroutine).__name__)

    def send(self, value: Any) -> Any:
        return self._step(self.coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        return self._step(self.coroutine.throw, error)

    def _step(self, method: Any, argument: Any) -> Any:
        try:
            return method(argument)
        except SystemExit as error:
            raise RuntimeError(f"a task raised {error!r}, which does not end a worker") from error

    def close(self) -> None:
        self.coroutine.close()

    def __await__(self) -> Any:
        return self  # another task factory may wrap it again

    def __next__(self) -> Any:
        return self.send(None)

    # Debuggers and AnyIO inspect the coroutine of a task. __getattr__ would slow down all other attributes.
    cr_await = property(attrgetter("coroutine.cr_await"))
    cr_code = property(attrgetter("coroutine.cr_code"))
    cr_frame = property(attrgetter("coroutine.cr_frame"))
    cr_running = property(attrgetter("coroutine.cr_running"))
    cr_state = property(attrgetter("coroutine.cr_state"))
    cr_suspended = property(attrgetter("coroutine.cr_suspended"))


def _guarded(coroutine: Any) -> Any:
    return _WithoutExit(coroutine) if current.get() is not None and asyncio.iscoroutine(coroutine) else coroutine


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
    """The task factory of a loop that had none."""
    return asyncio.Task(_guarded(coroutine), loop=loop, **options)


def _guarding(former: Any) -> Any:
    """Return a task factory that wraps the tasks of invocations, and is otherwise like the loop's former one."""
    if former is None or former is _create_task or (inspect.isfunction(former) and former in _guarding_factories):
        return former or _create_task
    if getattr(former, "__code__", None) is asyncio.eager_task_factory.__code__:
        # AnyIO recognizes an eager factory by its code, and takes the constructor out of it to start a task lazily.
        construct = former.__closure__[0].cell_contents
        factory = asyncio.create_eager_task_factory(lambda task, **options: construct(_guarded(task), **options))
    else:

        @functools.wraps(former)  # a library may have marked its factory, so as to install it only once
        def factory(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
            return former(loop, _guarded(coroutine), **options)

    _guarding_factories.add(factory)
    return factory


@final
class Tasks:
    """The tasks of one worker."""

    def __init__(self) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.loop.set_task_factory(_guarding(self.loop.get_task_factory()))
        self._context = contextvars.copy_context()
        self._context.run(current.set, None)
        self._context.run(current_headers.set, None)
        self._context.run(fork_sentry_scopes)  # for hooks and for the worker itself, which no observer sees
        self.starter: Final = Starter(self.loop, self._context, _create_task)
        self._tasks: dict[asyncio.Task[None], None] = {}
        self.done: Final[asyncio.Future[None]] = self.loop.create_future()
        """Stands for work that has ended without a task."""
        self.done.set_result(None)

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, until it ends or the worker stops."""
        task: asyncio.Task[None]
        if self.starter.has_factory():
            task = self._context.copy().run(self._start_from_factory, coroutine)
        else:
            task = self._context.copy().run(asyncio.Task, coroutine, loop=self.loop)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def _start_from_factory(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Steps and hooks get their tasks here, so the program's factory has to see them."""

        async def run() -> None:
            if not is_created:  # the factory is eager, but the caller needs the task before it runs
                await asyncio.sleep(0)
            await coroutine

        def close(_: object) -> None:  # the task may be canceled before its start
            wrapper.close()
            coroutine.close()

        is_created, wrapper = False, run()
        wrapper.__qualname__ = getattr(coroutine, "__qualname__", "task")  # type: ignore[attr-defined]
        task, is_created = self.loop.create_task(wrapper), True
        task.add_done_callback(close)
        return task

    def add(self, task: asyncio.Task[None]) -> None:
        """Cancel a task when the worker stops."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def new_context(self) -> contextvars.Context:
        """Return the context variables of a new task."""
        return self._context.copy()

    def repeat(
        self, step: Callable[[], float | Awaitable[float]], *, after: float = 0.0, wake: asyncio.Event | None = None
    ) -> asyncio.Task[None]:
        """Run a function in the background again and again, the first time ``after`` some seconds.

        It returns the seconds until its next run, which may be infinite. Setting ``wake`` ends a pause early.
        """
        return self.start(self._repeat(step, after, wake or asyncio.Event()))

    async def _repeat(self, step: Callable[[], float | Awaitable[float]], seconds: float, wake: asyncio.Event) -> None:
        while True:
            if seconds > 0:
                alarm = self.loop.call_later(min(seconds, FOREVER_SECONDS), wake.set)
                try:
                    await wake.wait()
                finally:
                    alarm.cancel()
            wake.clear()
            try:
                result = step()
                seconds = await result if inspect.isawaitable(result) else result
            except Exception:
                _log.exception("a background task of this worker has failed, and will be repeated")
                seconds = FAILURE_SECONDS

    async def close(self) -> None:
        """Cancel the background tasks, and those that they start as they end. Give them a moment for that."""
        deadline = self.loop.time() + CLOSE_SECONDS
        tasks = [*self._tasks, *([] if self.starter.task is None else [self.starter.task])]
        canceled: set[asyncio.Task[None]] = set()
        while tasks:
            for task in tasks:
                task.cancel()
            seconds = deadline - self.loop.time()
            if seconds <= 0:
                return
            await asyncio.wait(tasks, timeout=seconds)
            canceled.update(tasks)
            tasks = [task for task in self._tasks if task not in canceled]
