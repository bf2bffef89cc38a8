"""Calls a user's function, whether it is ``async def`` or plain ``def``."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent import futures
from datetime import UTC, datetime
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from quorate.app.common.variables import current
from quorate.app.core._core import StepContext
from quorate.app.model.clock import outside_clock
from quorate.app.model.context import Context
from quorate.app.model.extensions import CallInfo
from quorate.app.model.threads import LateThread, current_place
from quorate.app.values.exceptions import free_locals
from quorate.errors import ConfigError

__all__ = ["KEEP_LATE", "call_function", "now", "resolve", "wait"]


LEND_PLACE_AFTER_SECONDS: Final = 0.02
"""How long a function may block in ``q.wait()`` before another function may use its place in the thread pool.

A read of a component's state ends sooner, so the function keeps its place during such a read.
"""
KEEP_LATE: Final = "the step has timed out, but keeps a late result"
"""The message of a cancel that only keeps a plain function from beginning. If it has begun, its outcome counts."""


async def call_function(function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Call a function and return its result. A plain function runs in a thread."""
    if inspect.iscoroutinefunction(function):
        return await resolve(function(*arguments, **named))
    return await resolve(await _run_in_thread(lambda: function(*arguments, **named)))


async def resolve(result: Any) -> Any:
    """Await ``result`` repeatedly until it is no longer awaitable.

    A decorator that is unaware of coroutines may return a coroutine without awaiting it.
    """
    while _is_awaitable_or_generator(type(result)):  # type: ignore[arg-type]
        if type(result) in (AsyncGeneratorType, GeneratorType) and not inspect.isawaitable(result):
            raise TypeError(f"{result.__qualname__} yields values, so its code has not run: only a @stream may yield")
        result = await result
    return result


@functools.lru_cache(maxsize=256)  # issubclass() with an ABC is slow, and this runs for every call
def _is_awaitable_or_generator(cls: type) -> bool:
    return issubclass(cls, (Awaitable, AsyncGeneratorType, GeneratorType))


async def _run_in_thread(function: Callable[[], Any]) -> Any:
    """Run a function in the app's threads. If it has started, a cancellation takes effect only when it has ended."""
    context = current.get()
    if context is None or context.runtime.loop is not asyncio.get_running_loop():  # as when a unit test calls a method
        return await asyncio.to_thread(function)
    threads, component = context.runtime.threads, _component_of(context)
    function = context.runtime.extensions.apply_thread_middleware(
        function, CallInfo("call", component, None, context.name, {})
    )
    place = current_place.get()
    if place is None or place.is_used or place.state != "held":
        # Pass no name for a job. The pool remembers the CPU use of each name, and each run of a job has a different
        # name.
        place = await threads.acquire_in_session(component, context.name if component != "jobs" else "")
    variables, ended = contextvars.copy_context(), asyncio.Event()
    claim = threading.Lock()  # the thread takes it to begin, or a cancel to prevent that
    result: Any = None
    failure: BaseException | None = None

    def run() -> None:
        nonlocal result, failure
        current_place.set(place)
        if claim.acquire(blocking=False):
            try:
                result = function()
            except BaseException as error:
                failure = error

    cancellation, is_prevented = None, False
    try:
        threads.start(place, functools.partial(variables.run, run), ended.set, functools.partial(_describe, context))
        while not ended.is_set():
            try:
                await ended.wait()
            except asyncio.CancelledError as error:
                place.cancel()
                is_prevented |= claim.acquire(blocking=False)
                # Keep the first CancelledError, because AnyIO recognizes its own cancellations by their message.
                if is_prevented or error.args != (KEEP_LATE,):
                    cancellation = cancellation or error
                elif (task := asyncio.current_task()) is not None:
                    task.uncancel()
                if not is_prevented and context.deadline is not None:
                    threads.canceled[place] = LateThread(
                        component, _subject_of(context), context.name, context.deadline
                    )
    finally:
        threads.canceled.pop(place, None)
        threads.release(place)
    try:
        if cancellation is None and failure is None:
            return result
        if cancellation is not None and failure is not None:
            free_locals(failure)
        raise failure if cancellation is None else cancellation  # type: ignore[misc]
    finally:
        # The traceback of an error refers to this frame. A cycle would keep all that the function has held.
        result = failure = cancellation = None


def _describe(context: Context) -> str:
    return f"{context.name}() of {_subject_of(context)}"


def _component_of(context: Context) -> str:
    """Return the component whose code runs in a context. All jobs and subscriptions count as one component, "jobs"."""
    if isinstance(context, StepContext):
        return str(context.program.name)
    return context.chain[-1].partition(" ")[0] if context.chain else "jobs"


def _subject_of(context: Context) -> str:
    if isinstance(context, StepContext):
        return f"{context.program.name} {context.run_id!r}"
    return context.chain[-1] if context.chain else "a subscription"


def now() -> datetime:
    """Return the current time in UTC. While a test runs the app, this is the time of the test's clock."""
    context = current.get()
    return datetime.fromtimestamp((outside_clock() if context is None else context.runtime.clock).now(), UTC)


def wait[T](call: Coroutine[Any, Any, T], /) -> T:
    """The ``await`` of plain ``def`` methods and jobs: ``total = q.wait(self.state.get(int, default=0))``.

    ``call`` is the coroutine to wait for. Raises its errors, and ConfigError outside of such a method or job.
    """
    context = current.get()
    if context is not None and context.runtime.loop is None:
        call.close()
        raise ConfigError("a task with process=True cannot wait for Quorate: return a value, and use it in a workflow")
    if context is None or asyncio._get_running_loop() is not None:
        call.close()
        raise ConfigError(
            "wait() is for plain `def` methods and jobs: use `await` in `async def`, and app.connect_sync() elsewhere"
        )
    runtime, place = context.runtime, current_place.get()
    future = asyncio.run_coroutine_threadsafe(call, runtime.loop)
    if place is not None and not futures.wait([future], LEND_PLACE_AFTER_SECONDS).done:
        runtime.loop.call_soon_threadsafe(runtime.threads.lend, place)  # the awaited call may need a thread itself
        future.add_done_callback(lambda _: runtime.loop.call_soon_threadsafe(runtime.threads.take_back, place))
    try:
        return future.result()
    finally:
        del future  # the traceback of its error refers to this frame
