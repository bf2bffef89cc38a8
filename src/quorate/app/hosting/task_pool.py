"""Runs coroutines that usually return without waiting. The first step runs immediately, and only the rest needs a task.

Creating a task for each call costs several times as much as the call itself. A :class:`PooledTask` is a task that waits
for work. The first step of a coroutine runs as if it were inside that task, so that ``asyncio.current_task()`` and
timeouts work. If the coroutine has to wait, the task continues it. asyncio documents the two functions that make this
possible for third-party task implementations ("Extending", "Task lifetime support").
"""

from __future__ import annotations

import asyncio
import contextvars
import types
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, Protocol, TypeAlias, final

__all__ = ["TaskPool"]

IDLE_MAX: Final = 256
"""Highest number of idle tasks."""


class Cancellable(Protocol):
    """Work that knows its task, so that it can be cancelled. There is no task during the first step."""

    task: asyncio.Task[None] | None


Run: TypeAlias = Callable[[Any], Coroutine[Any, Any, None]]

_FREE: Final = object()
"""Yielded by the coroutine of a pooled task when it is idle. All other values that it yields are for the event loop."""


@types.coroutine
def _run_all() -> Generator[object, Any, None]:
    """Run one coroutine after another. The end of each one is a yield here, which is cheaper than StopIteration."""
    while True:
        run, work = yield _FREE
        yield from run(work)


@final
class PooledTask:
    """A task that waits for work."""

    def __init__(self, pool: TaskPool) -> None:
        self._pool = pool
        self.coroutine = _run_all()
        self.coroutine.send(None)
        self._awaited: Any = _FREE
        self._context = pool.context
        self.wake = pool.loop.create_future()
        """Done when there is work, or when the task was cancelled while it was idle."""
        self.task = pool.loop.create_task(self._run())

    def carry_on(self, awaited: object, context: contextvars.Context) -> None:
        """Continue a coroutine after its first step; it waits for ``awaited``."""
        self._awaited = awaited
        self._context = context
        self.wake.set_result(None)

    async def _run(self) -> None:
        while True:
            self._pool.put_back(self)
            try:
                await self.wake
            except asyncio.CancelledError:
                if self._awaited is _FREE:
                    raise
                # Cancelled between the first and the second step: cancel the coroutine where it waits.
                self._pool.loop.call_soon(self.task.cancel)
            self.wake = self._pool.loop.create_future()
            await self._carry_on()
            self._context = self._pool.context
            if self._was_cancelled():
                return

    @types.coroutine
    def _carry_on(self) -> Generator[Any, Any, None]:
        """Continue the coroutine until it is idle."""
        while self._awaited is not _FREE:
            try:
                value = yield self._awaited
            except BaseException as error:  # noqa: PERF203
                self._awaited = self._context.run(self.coroutine.throw, error)
            else:
                self._awaited = self._context.run(self.coroutine.send, value)

    def _was_cancelled(self) -> bool:
        """Return whether the last work was cancelled. The task is then not reused, because it counts its
        cancellations."""
        cancelling: Callable[[], int] = getattr(self.task, "cancelling", lambda: 0)
        return cancelling() > 0


@final
class TaskPool:
    """The pooled tasks of one event loop."""

    def __init__(self) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.context: Final = contextvars.copy_context()
        self._idle: list[PooledTask] = []
        self._is_closed = False

    def start(self, run: Run, work: Cancellable) -> bool:
        """Run a coroutine function that never raises, its first step immediately if possible. Returns whether it has
        ended."""
        idle = self._idle
        while idle and idle[-1].wake.done():  # cancelled, for example at the end of asyncio.run()
            idle.pop()
        if not idle:
            if not self._is_closed:
                PooledTask(self)  # adds itself to the pool once it runs
            work.task = self.context.copy().run(self.loop.create_task, run(work))
            return False
        pooled = idle.pop()
        context = self.context.copy()  # context variables that one component sets must not be visible to the next
        _enter_task(self.loop, pooled.task)
        try:
            awaited = context.run(pooled.coroutine.send, (run, work))
        finally:
            _leave_task(self.loop, pooled.task)
        if awaited is _FREE:
            idle.append(pooled)
            return True
        work.task = pooled.task
        pooled.carry_on(awaited, context)
        return False

    def put_back(self, pooled: PooledTask) -> None:
        """Return an idle task to the pool."""
        if self._is_closed or len(self._idle) >= IDLE_MAX:
            self.loop.call_soon(pooled.task.cancel)
        else:
            self._idle.append(pooled)

    def close(self) -> None:
        """Cancel the idle tasks."""
        self._is_closed = True
        for pooled in self._idle:
            pooled.task.cancel()
        self._idle.clear()
