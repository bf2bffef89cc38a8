"""Runs flows in an event loop of asyncio. No thread waits for a request, and one wake-up serves all answers that have
arrived.

One runner serves one client in one event loop. This file attaches it to the loop, and closes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from typing import Any, final

from quorate.client._requests import BaseRunner, LoopAnswers
from quorate.client.flow import Flow
from quorate.engine._engine import Completions
from quorate.errors import ConfigError, ConnectionLost

__all__ = ["AsyncRunner", "in_thread"]


@final
class AsyncRunner(BaseRunner):
    """Runs flows in the running event loop. Only its thread may call the methods.

    :meth:`run`, :meth:`launch` and :meth:`write` are compiled, in ``_requests.pyx``.
    """

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._finalizer: weakref.finalize[Any, Any] | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the latest request, or None. Any thread may read it."""
        return self._loop

    def _attach_to_loop(self) -> None:
        """Let the running event loop deliver the answers. The previous loop, if any, must be closed."""
        loop = asyncio.get_running_loop()
        if self._answers is not None:
            if not self._answers.loop.is_closed():
                raise ConfigError("this client belongs to another event loop; create one client for each event loop")
            self._answers.completions.close()
        answers = self._answers = LoopAnswers(loop)
        self._loop = loop
        loop.add_reader(answers.completions.fd, answers.deliver)
        self._finalizer = weakref.finalize(self, _dropped, loop, answers.completions)
        self._finalizer.atexit = False

    def start[T](self, flow: Flow[T]) -> asyncio.Future[T]:
        """Send the first request of a flow at once, and return a future for the result."""
        loop = asyncio.get_running_loop()
        try:
            step = next(flow)
        except StopIteration as end:
            future: asyncio.Future[T] = loop.create_future()
            future.set_result(end.value)
            return future
        return loop.create_task(BaseRunner.run(self, flow, step))

    def close(self) -> None:
        """End the runner. Flows that still wait raise ConnectionLost. A second call does nothing."""
        if self._finalizer is not None:
            self._finalizer.detach()
        answers, self._answers, self._loop = self._answers, None, None
        if answers is not None:
            if not answers.loop.is_closed():
                answers.loop.remove_reader(answers.completions.fd)
            for future in answers.completions.close():
                if not future.done():
                    future.set_exception(ConnectionLost("the client was closed before the answer arrived"))


async def in_thread[T](function: Callable[[], T]) -> T:
    """Call a blocking function in another thread, and return its result."""
    loop = asyncio.get_running_loop()

    def call() -> T:
        try:
            return function()
        finally:
            # Under gevent this thread is a greenlet and sees the loop as its own. asyncio then delivers the
            # result without waking the loop, which would sleep forever.
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(lambda: None)

    return await loop.run_in_executor(None, call)


def _dropped(loop: asyncio.AbstractEventLoop, completions: Completions) -> None:
    """Release what the event loop holds for a client that was dropped without being closed."""

    def end() -> None:
        loop.remove_reader(completions.fd)
        completions.close()

    with contextlib.suppress(RuntimeError):  # the loop is closed, and holds nothing
        loop.call_soon_threadsafe(end)
