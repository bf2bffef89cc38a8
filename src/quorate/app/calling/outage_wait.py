"""Lets a request from a task or step wait for the end of an outage. An error would repeat or fail the whole attempt.

The wait ends at the request's explicit timeout, with the attempt, or shortly before the attempt's time limit. The
request then raises the error that it would raise anywhere else, and the code still has time to handle that.

::

    calls and streams             caller.py sends them again, and moves their deadline
    searches and counts           OutageWait.read()
    enqueue, the pause of queues  OutageWait.write(), which also works in a thread and in a child process
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, final

from quorate.app.common.durations import CALL_TIMEOUT, DefaultTimeout
from quorate.app.common.transient import is_transient
from quorate.app.core._core import StepContext
from quorate.app.model.context import current
from quorate.app.model.outages import OutageDetector
from quorate.app.model.retry import backoff
from quorate.app.model.threads import current_place
from quorate.errors import Indeterminate, QuorateError, SessionLost, Unreachable

__all__ = ["OutageWait", "begin_blocking_wait", "begin_outage_wait", "within_timeout"]


FALLBACK_SHARE: Final = 0.2
FALLBACK_SECONDS_MAX: Final = 5.0
"""A request leaves this share of the attempt's remaining time for handling its error, but at most this many seconds."""
RETRY_SECONDS: Final = (0.05, 0.5)
"""The first and the longest pause before a request is repeated."""
LAST_WRITES_SECONDS: Final = 60.0
"""With less time left, a write does not use the client's timeout, which the URL may have made too long."""
FIRST_WRITE_SECONDS_MIN: Final = 1.0

_outer_deadline: Final[ContextVar[float]] = ContextVar("quorate.app outer deadline", default=math.inf)


def begin_outage_wait(timeout: float | None = None) -> OutageWait | None:
    """Return the wait for a request that begins now, or None if no attempt within its time limit makes the request."""
    context = current.get()
    if type(context) is not StepContext or context.deadline is None or context.deadline <= time.monotonic():
        return None
    return OutageWait(context, context.deadline, None if isinstance(timeout, DefaultTimeout) else timeout)


def begin_blocking_wait(timeout: float | None = None) -> OutageWait | None:
    """Do the same for a request that blocks its thread. It gets no wait if that would block the worker's event loop."""
    context, loop = current.get(), asyncio._get_running_loop()
    is_on_loop = loop is not None and type(context) is StepContext and loop is context.runtime.loop
    return None if is_on_loop else begin_outage_wait(timeout)


async def within_timeout[T](requests: Coroutine[Any, Any, T], seconds: float) -> T:
    """Await a coroutine whose requests together wait for an outage for at most ``seconds``."""
    outer = _outer_deadline.get()
    _outer_deadline.set(time.monotonic() + seconds)
    try:
        return await requests
    finally:
        _outer_deadline.set(outer)  # reset() would raise if the garbage collector closed this in another context


@final
class OutageWait:
    """The wait of one request. ``timeout`` is None unless the program has set one."""

    def __init__(self, context: StepContext, time_limit: float, timeout: float | None) -> None:
        now = time.monotonic()
        self.detector: Final[OutageDetector] = context.runtime.outages
        self.fallback_at: Final = time_limit - min(FALLBACK_SHARE * (time_limit - now), FALLBACK_SECONDS_MAX)
        """When the request has to raise, so that the attempt can still handle the error."""
        self.until = min(self.fallback_at, _outer_deadline.get(), math.inf if timeout is None else now + timeout)
        self._context, self._place, self._timeout = context, current_place.get(), timeout
        self._pause_count = 0
        self._doubt: QuorateError | None = None
        """The error of the first write that may have happened."""

    @property
    def seconds_left(self) -> float:
        """How much longer the request may wait. A thread cannot be interrupted, so this is 0 once it is canceled."""
        if self._context.deadline is None or (self._place is not None and self._place.is_canceled):
            return 0.0
        return max(self.until - time.monotonic(), 0.0)

    def next_pause(self) -> float:
        """Return the seconds to sleep before the request is repeated."""
        self._pause_count += 1
        return min(backoff(self._pause_count, *RETRY_SECONDS), self.seconds_left)

    # Requests to workers

    async def finds_outage(self) -> bool:
        """Return whether an outage can explain a failure now. Any event loop of the worker's process may ask."""
        if (loop := self._context.runtime.loop) is None or loop.is_closed():
            return False
        if loop is not asyncio.get_running_loop():
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.finds_outage(), loop))
        self.detector.start_probe()
        if not self.detector.is_recent:
            await self.detector.refresh()
        return self.detector.is_recent

    async def may_repeat(self) -> bool:
        """Return whether a request that has failed goes on, because there is an outage and time is left."""
        return bool(self.seconds_left and await self.finds_outage() and self.seconds_left)

    async def hold_back(self) -> None:
        """Wait while the store is away, but leave the time for one call."""
        while self.seconds_left > CALL_TIMEOUT:
            await self.detector.refresh()
            if not self.detector.is_away:
                return
            await asyncio.sleep(self.next_pause())

    def adjust(self, deadline: float, timeout: float) -> float:
        """Return the deadline of a call that is about to be sent. An outage restarts its ``timeout``."""
        self.detector.start_probe()
        if not self.detector.is_recent:
            return deadline
        if self.seconds_left:
            deadline = max(deadline, min(time.monotonic() + timeout, self.until))
        return min(deadline, self.fallback_at)

    async def read[T](self, request: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of a request that changes nothing, and repeat it during an outage."""
        while True:
            try:
                return await self._read_once(request())
            except QuorateError as error:
                if not (is_transient(error) and await self.may_repeat()):
                    raise
            await asyncio.sleep(self.next_pause())

    async def _read_once[T](self, request: Coroutine[Any, Any, T]) -> T:
        reading = asyncio.ensure_future(request)
        try:
            while not (await asyncio.wait([reading], timeout=self.next_pause() or RETRY_SECONDS[0]))[0]:
                if await self.finds_outage() and not (self.seconds_left or reading.done()):
                    raise Unreachable("the app's store has not come back in time; see `quorate status`")
            return reading.result()
        finally:
            reading.cancel()
            del reading  # the traceback of its error refers to this frame

    # Writes to the cluster. Their errors come from the cluster itself, so they need no detector.

    async def write(self, request: Callable[[float | None], Awaitable[object]]) -> None:
        """Repeat a write until the cluster takes it. ``request`` takes a timeout, and must be safe to repeat."""
        while True:
            try:
                await request(self._write_timeout())
                return
            except QuorateError as error:
                self._check_write(error)
            await asyncio.sleep(self.next_pause())

    def write_sync(self, request: Callable[[float | None], object]) -> None:
        """Do the same as :meth:`write` without an event loop."""
        while True:
            try:
                request(self._write_timeout())
                return
            except QuorateError as error:
                self._check_write(error)
            time.sleep(self.next_pause())

    def _write_timeout(self) -> float | None:
        """Return a constant where that is possible, because only writes with equal timeouts share a transaction."""
        now = time.monotonic()
        if self._pause_count:
            seconds = max(self.until - now, RETRY_SECONDS[0])
        else:
            seconds = max(self.fallback_at - now, FIRST_WRITE_SECONDS_MIN)
        if self._timeout is not None:
            return min(self._timeout, seconds)
        return None if seconds > LAST_WRITES_SECONDS else min(float(CALL_TIMEOUT), seconds)

    def _check_write(self, error: QuorateError) -> None:
        """Raise unless a write is to be repeated. A refusal must not hide that an earlier write may have happened."""
        outcome = error.outcome if isinstance(error, SessionLost) else error
        if isinstance(outcome, Indeterminate):
            self._doubt = self._doubt or error
        # A write with almost no time would turn a clear refusal into an unknown outcome.
        if self.seconds_left < 2 * RETRY_SECONDS[1] or not (is_transient(error) or isinstance(error, SessionLost)):
            raise self._doubt or error
