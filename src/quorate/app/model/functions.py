"""Calls a user's function, whether it is ``async def`` or plain ``def``."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime, timezone
from types import AsyncGeneratorType, GeneratorType
from typing import Any, TypeVar

from quorate.app.core.variables import current
from quorate.app.model.clock import outside_clock
from quorate.errors import ConfigError

__all__ = ["call_function", "now", "resolve", "wait"]

T = TypeVar("T")


async def call_function(function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Call a function and return its result. A plain function runs in a thread."""
    if inspect.iscoroutinefunction(function):
        return await resolve(function(*arguments, **named))
    return await resolve(await _run_in_thread(lambda: function(*arguments, **named)))


async def resolve(result: Any) -> Any:
    """Await a result for as long as it is awaitable, which a decorator that is unaware of coroutines requires."""
    while _is_unfinished(type(result)):  # type: ignore[arg-type]
        if type(result) in (AsyncGeneratorType, GeneratorType) and not inspect.isawaitable(result):
            raise TypeError(f"{result.__qualname__} yields values, so its code has not run: only a @stream may yield")
        result = await result
    return result


@functools.lru_cache(maxsize=256)  # asking an abstract class takes longer than a middleware that does nothing
def _is_unfinished(cls: type) -> bool:
    return issubclass(cls, (Awaitable, AsyncGeneratorType, GeneratorType))


async def _run_in_thread(function: Callable[[], Any]) -> Any:
    """Run a function in the app's threads. If it has started, a cancellation takes effect only when it has ended."""
    context = current.get()
    if context is None:  # a unit test calls the method
        return await asyncio.to_thread(function)
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    future = context.runtime.threads.submit(contextvars.copy_context().run, function)
    future.add_done_callback(lambda _: loop.is_closed() or loop.call_soon_threadsafe(ended.set))
    cancellation = None
    while not ended.is_set():
        try:
            await ended.wait()
        except asyncio.CancelledError as error:  # noqa: PERF203
            cancellation = cancellation or error  # AnyIO recognizes its own by the message
            future.cancel()
    if cancellation is not None:
        raise cancellation
    return future.result()


def now() -> datetime:
    """Return the current time in UTC. While a test runs the app, this is the time of the test's clock."""
    context = current.get()
    return datetime.fromtimestamp((outside_clock() if context is None else context.runtime.clock).now(), timezone.utc)


def wait(call: Coroutine[Any, Any, T], /) -> T:
    """The ``await`` of plain ``def`` methods and jobs: ``total = q.wait(self.state.get(int, default=0))``.

    ``call`` is the coroutine to wait for. Raises its errors, and ConfigError outside of such a method or job.
    """
    context = current.get()
    if context is None or asyncio._get_running_loop() is not None:
        call.close()
        raise ConfigError(
            "wait() is for plain `def` methods and jobs: use `await` in `async def`, and app.connect_sync() elsewhere"
        )
    return asyncio.run_coroutine_threadsafe(call, context.runtime.loop).result()
