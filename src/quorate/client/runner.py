"""Runs flows in an event loop of asyncio. No thread waits for a request, and one wake-up serves all answers that have
arrived.

One runner serves one client in one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, TypeVar, final

from quorate.client.flow import Flow, Pause, Step
from quorate.client.outcomes import check_repeatable, checked, revision_of
from quorate.engine._engine import ClientSession, Completions, Cork
from quorate.engine.shutdown import is_over
from quorate.errors import ConfigError, ConnectionLost, QuorateError, SessionLost
from quorate.store.views import Result

__all__ = ["AsyncRunner", "in_thread", "rest_if_over_in_loop"]

T = TypeVar("T")

CORK_ABOVE: Final = 16
"""With so many requests in flight, the engine is woken once in each pass of the event loop, and not for each request.
With fewer, the first request would only wait longer."""


class Writable(Protocol):
    """The part of a :class:`~quorate.client.backend.Backend` that :meth:`AsyncRunner.write` uses."""

    def direct_session(self, command: bytes) -> ClientSession | None: ...

    def write(self, command: bytes, timeout: float) -> Flow[Result]: ...


@final
class AsyncRunner:
    """Runs flows in the running event loop. Only its thread may call the methods."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._completions: Completions | None = None
        self._cork = Cork()
        self._finalizer: weakref.finalize[Any, Any] | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the latest request, or None. Any thread may read it."""
        return self._loop

    def _attach_to_loop(self) -> tuple[asyncio.AbstractEventLoop, Completions]:
        """Return the running event loop, and the completions that wake it."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop or self._completions is None:
            if self._loop is not None and not self._loop.is_closed():
                raise ConfigError("this client belongs to another event loop; create one client for each event loop")
            if self._completions is not None:
                self._completions.close()
            self._completions = Completions()
            self._loop = loop
            loop.add_reader(self._completions.fd, self._completions.settle)
            self._finalizer = weakref.finalize(self, _dropped, loop, self._completions)
            self._finalizer.atexit = False
        return loop, self._completions

    def run(self, flow: Flow[T]) -> Coroutine[Any, Any, T]:
        """Run a flow, and return its result. Canceling the task raises CancelledError inside the flow."""
        return self._run(flow, None)

    def start(self, flow: Flow[T]) -> asyncio.Future[T]:
        """Send the first request of a flow at once, and return a future for the result."""
        loop = asyncio.get_running_loop()
        try:
            step = next(flow)
        except StopIteration as end:
            future: asyncio.Future[T] = loop.create_future()
            future.set_result(end.value)
            return future
        return loop.create_task(self._run(flow, step))

    async def write(self, backend: Writable, command: bytes, timeout: float) -> int:
        """Send a command of its own, and return the revision.

        Programs await thousands of writes at a time, and each Python call on this path costs them a few percent. So it
        uses no flow and no helper.
        """
        session = backend.direct_session(command)
        if session is not None:
            future: asyncio.Future[int] = asyncio.Future()
            completions = self._completions
            if completions is None or future.get_loop() is not self._loop:
                _, completions = self._attach_to_loop()
            begun = time.monotonic()
            try:
                if completions.waiting >= CORK_ABOVE:
                    self._cork.begin()
                try:
                    session.submit(command, timeout).attach(completions, future, revision_of)
                finally:
                    if self._cork.end():
                        future.get_loop().call_soon(self._cork.flush)
                return await future
            except QuorateError as error:
                await rest_if_over_in_loop()
                if not isinstance(error, SessionLost):
                    raise
                timeout -= time.monotonic() - begun
                check_repeatable(error, timeout)
        return checked(await self._run(backend.write(command, timeout), None)).revision

    async def _run(self, flow: Flow[T], step: Step | None) -> T:
        # All in one coroutine, because every request pays for each further one.
        loop, completions = self._attach_to_loop()
        cork = self._cork
        try:
            if step is None:
                if completions.waiting < CORK_ABOVE:
                    step = next(flow)
                else:
                    cork.begin()
                    try:
                        step = next(flow)
                    finally:
                        if cork.end():
                            loop.call_soon(cork.flush)
            while True:
                try:
                    if isinstance(step, Pause):
                        answer: Any = await asyncio.sleep(step.seconds, None)
                    elif step.done:
                        answer = step.wait(0.0)
                    else:
                        future = loop.create_future()
                        step.attach(completions, future)
                        answer = await future
                except BaseException as error:  # noqa: PERF203
                    step = flow.throw(error)
                else:
                    step = flow.send(answer)
        except StopIteration as end:
            result: T = end.value
            return result
        except QuorateError:
            await rest_if_over_in_loop()
            raise

    def close(self) -> None:
        """End the runner. Flows that still wait raise ConnectionLost. A second call does nothing."""
        if self._finalizer is not None:
            self._finalizer.detach()
        if self._completions is not None:
            if self._loop is not None and not self._loop.is_closed():
                self._loop.remove_reader(self._completions.fd)
            for future in self._completions.close():
                if not future.done():
                    future.set_exception(ConnectionLost("the client was closed before the answer arrived"))
            self._completions = None
            self._loop = None


async def in_thread(function: Callable[[], T]) -> T:
    """Call a blocking function in another thread, and return its result."""
    loop = asyncio.get_running_loop()

    def call() -> T:
        try:
            return function()
        finally:
            # Under gevent this thread is a greenlet and sees the loop as its own. Recent releases of Python 3.13 and
            # 3.14 then deliver the result without waking the loop, which would sleep forever.
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(lambda: None)

    return await loop.run_in_executor(None, call)


async def rest_if_over_in_loop() -> None:
    """Never return in a daemon thread at the end of the interpreter; see :mod:`quorate.engine.shutdown`."""
    if is_over():
        await asyncio.get_running_loop().create_future()


def _dropped(loop: asyncio.AbstractEventLoop, completions: Completions) -> None:
    """Release what the event loop holds for a client that was dropped without being closed."""

    def end() -> None:
        loop.remove_reader(completions.fd)
        completions.close()

    with contextlib.suppress(RuntimeError):  # the loop is closed, and holds nothing
        loop.call_soon_threadsafe(end)
