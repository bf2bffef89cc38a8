"""What every recipe stands on: its client's context, and the runners that carry flows out for threads and for tasks.

A recipe is written once, as flows (:mod:`quorate.client.flow`). Its classes for threads and for asyncio differ in their
runner only. Knows nothing of any recipe.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, NoReturn, Protocol, final

from quorate.client._requests import BaseThreadRunner
from quorate.client.backend import Backend
from quorate.client.callbacks import CallbackThread, await_fully, refuse_unfinished
from quorate.client.flow import Flow, Future, Pause, Step, run, wait_for
from quorate.client.runner import AsyncRunner, in_thread
from quorate.errors import RequestTimeout
from quorate.recipes.ordered_calls import TaskSequence
from quorate.recipes.release_queue import ReleaseQueue
from quorate.recipes.spare_sessions import SpareSessions

__all__ = [
    "NOT_PICKLED",
    "Notifier",
    "RecipeContext",
    "TaskRunner",
    "TaskWatchRunner",
    "ThreadRunner",
    "ThreadWatchRunner",
]


SLICE_SECONDS: Final = 0.2
"""How soon an iterating thread notices that another one closed its watch."""

LINGER_SECONDS: Final = 1.0
"""How long the thread of ordered callbacks waits for the next one."""

NOT_PICKLED: Final = (
    "cannot pickle a Quorate client, or a lock or other handle of one: it belongs to this process; pass the URL and "
    "the name, and connect in the other process"
)

_log = logging.getLogger("quorate.recipes")


class RecipeContext(Protocol):
    """The client for which a recipe was made."""

    @property
    def backend(self) -> Backend:
        """The way to the cluster."""

    @property
    def prefix(self) -> bytes:
        """The namespace, in front of every name."""

    @property
    def timeout(self) -> float:
        """Seconds that a call waits by default."""

    @property
    def releases(self) -> ReleaseQueue:
        """The releases that the client has sent without waiting for their answers."""

    @property
    def spare_sessions(self) -> dict[tuple[float, bool], SpareSessions]:
        """Idle sessions of locks with ``max_hold``, by ``lease`` and ``full_lease``."""

    @property
    def departures(self) -> dict[bytes, tuple[list[bytes], list[bytes]]]:
        """The transactions with which parties are still leaving barriers in the background, by their arrival's key."""

    def seconds(self, timeout: float | None) -> float:
        """Return the time limit of a call: the given one, or the client's own."""


class Notifier(Protocol):
    """Calls callbacks of users. This is the half of a runner that the logic of a recipe needs."""

    def notify(self, callback: Callable[..., Any], *arguments: Any) -> None:
        """Call a callback. Never raises, and does not wait for the callback."""

    def in_order(self) -> Callable[..., None]:
        """Return a function like :meth:`notify` whose callbacks run one after the other.

        The caller has to bound the calls that wait, as a :class:`~quorate.recipes.ordered_calls.Backlog` does.
        """


@final
class ThreadRunner(BaseThreadRunner):
    """Carries flows out in the calling thread. Callbacks run in threads of their own."""

    can_await: Final = False

    def __init__(self) -> None:
        self._notify_futures = self.in_order()

    def notify(self, callback: Callable[..., Any], *arguments: Any) -> None:
        """Call a callback at once, without waiting for other callbacks. Log what it raises."""
        CallbackThread().call(callback, *arguments)

    def in_order(self) -> Callable[..., None]:
        """Return a function like :meth:`notify` whose callbacks run one after the other."""
        return CallbackThread(LINGER_SECONDS).call

    def start[T](self, flow: Flow[T]) -> Future[T]:
        """Begin a flow, and return its future result."""
        return Future(flow, self._notify_futures)

    def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
        """Call a function that blocks."""
        return function(*arguments, **named)

    def attach(self) -> None:
        """Do nothing: callbacks need no event loop."""

    def close(self) -> None:
        """Do nothing: there is nothing to release."""

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)


@final
class TaskRunner:
    """Carries flows out in the event loop that uses it first. Callbacks run there too, coroutine functions as tasks."""

    can_await: Final = True

    def __init__(self, waker: AsyncRunner | None = None) -> None:
        self._waker = waker or AsyncRunner()
        self.write = self._waker.write
        self.launch = self._waker.launch
        self.is_turn_over = self._waker.is_turn_over
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Future[Any]] = set()  # keeps running callbacks from being collected

    def run[T](self, flow: Flow[T]) -> Coroutine[Any, Any, T]:
        """Return the result of a flow. Canceling the task raises CancelledError inside the flow."""
        if self._loop is None or self._loop.is_closed():
            self.attach()
        return self._waker.run(flow)

    def notify(self, callback: Callable[..., Any], *arguments: Any) -> None:
        """Let the event loop call a callback. Log what it raises. May be called from any thread."""
        loop = self._loop
        if loop is None or loop.is_closed():
            loop = self._waker.loop  # a plain put does not call attach()
        if loop is None:
            return
        try:
            loop.call_soon_threadsafe(self._call, callback, arguments)
        except RuntimeError:
            _log.debug("a callback was not called: its event loop is closed")

    def in_order(self) -> Callable[..., None]:
        """Return a function like :meth:`notify` whose callbacks run one after the other, coroutines too."""
        sequence = TaskSequence(self._call)
        return lambda callback, *arguments: self.notify(sequence.add, callback, arguments)

    def start[T](self, flow: Flow[T]) -> asyncio.Future[T]:
        """Begin a flow, and return its future result."""
        return self._waker.start(flow)

    async def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
        """Call a function that blocks, in another thread."""
        call = functools.partial(function, *arguments, **named)
        return await in_thread(call)

    def close(self) -> None:
        """Release what belongs to the event loop."""
        self._waker.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def attach(self) -> None:
        """Use the running loop for callbacks, even if no flow was carried out yet."""
        if self._loop is None or self._loop.is_closed():
            self._loop = asyncio.get_running_loop()

    def _call(self, callback: Callable[..., Any], arguments: tuple[Any, ...]) -> asyncio.Future[Any] | None:
        """Call a callback. Return the task that finishes it, if there is one."""
        try:
            result = callback(*arguments)
            if inspect.isawaitable(result):
                task = asyncio.ensure_future(await_fully(result))
                self._tasks.add(task)
                task.add_done_callback(self._ended)
                # A task that the callback has started is meant to run beside later calls, perhaps forever.
                return None if isinstance(result, asyncio.Task) else task
            refuse_unfinished(result)
        except Exception, asyncio.CancelledError:  # the latter from the result of a canceled future
            _log.exception("a callback raised")
        return None

    def _ended(self, task: asyncio.Future[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a callback raised", exc_info=task.exception())


class _WatchClosed(BaseException):
    """Raised in the flow of a closed watch, where asyncio would raise CancelledError."""


@final
class ThreadWatchRunner:
    """Carries out the flows of one watch in the calling thread, until any thread closes the watch."""

    def __init__(self, runner: ThreadRunner, first: Flow[None] | None = None) -> None:
        """``first`` is a flow that begins the watch."""
        self.closed = False
        if first is not None:
            runner.run(first)

    def while_starting(self, call: Callable[[asyncio.Future[None]], None]) -> None:
        """Do nothing: the first flow has ended."""

    def begun(self) -> None:
        """Wait for the end of the first flow, which has ended."""

    def run[T](self, flow: Flow[T]) -> T | None:
        """Return the result of a flow, or None if the watch is closed."""
        try:
            return run(flow, self._take_step)
        except _WatchClosed:
            return None

    def _take_step(self, step: Step) -> Any:
        while not self.closed:
            if isinstance(step, Pause):
                return time.sleep(step.seconds)
            try:
                answer = wait_for(step, SLICE_SECONDS)
            except RequestTimeout:
                if not step.done:
                    continue  # only the slice has ended
                answer = step.wait(0.0)
            if not self.closed:
                return answer
        raise _WatchClosed

    def close(self) -> None:
        """Let the watch end."""
        self.closed = True


def _ignore_error(done: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an error that nobody has awaited."""
    if not done.cancelled():
        done.exception()


@final
class TaskWatchRunner:
    """Carries out the flows of one watch in an event loop, until any task closes the watch."""

    def __init__(self, runner: TaskRunner, first: Flow[None] | None = None) -> None:
        """``first`` is a flow that begins the watch. It starts at once, even if the iteration begins later."""
        self.closed = False
        self._runner = runner
        self._task: asyncio.Future[Any] | None = None
        self._first = None if first is None else runner.start(first)
        if self._first is not None:
            self._first.add_done_callback(_ignore_error)

    def while_starting(self, call: Callable[[asyncio.Future[None]], None]) -> None:
        """Call a function with the future of the first flow, unless that has ended."""
        if self._first is not None and not self._first.done():
            call(self._first)

    async def begun(self) -> None:
        """Wait for the end of the first flow. It goes on if the caller is canceled."""
        if (first := self._first) is not None:
            await asyncio.wait([first])
            if not self.closed:
                first.result()
            self._first = None

    async def run[T](self, flow: Flow[T]) -> T | None:
        """Return the result of a flow, or None if the watch is closed."""
        if self.closed:
            flow.close()
            return None
        task = self._task = asyncio.ensure_future(self._runner.run(flow))
        try:
            await asyncio.wait([task])  # a plain await could not tell the caller's cancel from that of close()
        except asyncio.CancelledError:
            if not task.cancel():
                _ignore_error(task)
            raise
        finally:
            self._task = None
        result: T | None = None if self.closed and task.cancelled() else task.result()
        return result

    def close(self) -> None:
        """Let the watch end."""
        self.closed = True
        for task in (self._first, self._task):
            if task is not None:
                task.cancel()
