"""Answers from other threads, and flows that continue when their answers arrive.

:class:`Reply` implements :class:`~quorate.client.flow.Answer`. Callbacks run in the thread that settles the reply, so
that a chain of requests needs no thread switch. They must not block.

Signal handlers and ``__del__`` may use replies, so this file takes no locks of `threading`. Each step is atomic, as in
`engine/slot.py`.
"""

from __future__ import annotations

import _thread
import copy
import logging
import math
import time
from collections.abc import Callable
from typing import Any, Final

from quorate._process.inherited import is_main_thread
from quorate.client.flow import Flow, Pause, Step
from quorate.client.reporting.exits import hide_locals_in_record
from quorate.engine.slot import Slot
from quorate.errors import RequestTimeout

__all__ = ["Reply", "carry", "failed", "no_pause", "settled"]


SIGNAL_SECONDS: Final = 0.2
"""The main thread's longest wait on a Python lock. Such a wait misses a signal that reaches another thread, or arrives
just before the wait. Without the GIL, that happens to many signals on a busy machine."""

_log = logging.getLogger("quorate.backends")
_log.addFilter(hide_locals_in_record)  # for all modules that use this logger


class Reply[T]:
    """The answer to a request. The first value or error wins.

    After ``timeout`` seconds, waiting callers settle it by :meth:`expire`.

    >>> reply = Reply[int]()
    >>> reply.then(lambda settled: print("settled with", settled.wait()))
    >>> reply.set(7), reply.set(8)
    settled with 7
    (True, False)
    """

    def __init__(self, timeout: float = math.inf) -> None:
        self.until = time.monotonic() + timeout
        self.done = False
        self.error: BaseException | None = None
        self._value: Any = None
        self._first = Slot(True)  # taken by the call that settles it
        self._callbacks: Slot[Callable[[Reply[T]], Any]] = Slot()
        self._gate = _thread.allocate_lock()  # held until it is settled
        self._gate.acquire()

    def set(self, value: T) -> bool:
        """Answer with a value. Return whether this was the first answer."""
        return self._settle(value, None)

    def fail(self, error: BaseException) -> bool:
        """Answer with an error. Return whether this was the first answer."""
        return self._settle(None, error)

    def _settle(self, value: Any, error: BaseException | None) -> bool:
        if not self._first.take():
            return False
        self._value, self.error = value, error
        self.done = True
        self._gate.release()
        self._call_back()
        return True

    def then(self, callback: Callable[[Reply[T]], Any]) -> None:
        """Call back once with this reply when it is settled, in the thread that settles it, or now."""
        self._callbacks.put(callback)
        if self.done:
            self._call_back()

    def _call_back(self) -> None:
        while (callback := self._callbacks.take()) is not None:
            try:
                callback(self)
            except Exception:
                _log.exception("a callback of a reply raised an exception")

    def within(self, seconds: float) -> Reply[T]:
        """Return a reply with the same answer and a timeout."""
        limited: Reply[T] = Reply(seconds)
        self.then(lambda _: limited._settle(self._value, self.error))
        return limited

    def expire(self) -> None:
        """Settle the reply after its timeout."""
        self.fail(RequestTimeout("the service did not answer in time; the request may have been applied"))

    def wait(self, timeout: float | None = None) -> T:
        """Return the answer or raise its error; see :class:`~quorate.client.flow.Answer`."""
        if not self.done:
            until = self.until if timeout is None else min(self.until, time.monotonic() + timeout)
            if not self._pass_gate(until):
                if until < self.until:
                    raise RequestTimeout("there is no answer yet")
                self.expire()
        if self.error is not None:
            raise _copy_of(self.error)
        value: T = self._value
        return value

    def _pass_gate(self, until: float) -> bool:
        longest = SIGNAL_SECONDS
        while not self._gate.acquire(timeout=min(max(until - time.monotonic(), 0.0), longest)):
            if time.monotonic() >= until:
                return False
            if not is_main_thread():  # no other thread handles signals, and thousands of them may wait
                longest = _thread.TIMEOUT_MAX
        self._gate.release()  # for the next waiting thread
        return True

    def attach(self, completions: Any, attached: Any) -> None:
        """Pass the answer to an asyncio future; see :class:`~quorate.client.flow.Answer`."""
        loop = attached.get_loop()
        alarm = None if math.isinf(self.until) else loop.call_at(self.until, self.expire)

        def settle() -> None:
            if alarm is not None:
                alarm.cancel()
            if attached.done():
                return
            if self.error is not None:
                attached.set_exception(_copy_of(self.error))
            else:
                attached.set_result(self._value)

        def settle_in_loop(_: Reply[T]) -> None:
            try:
                loop.call_soon_threadsafe(settle)
            except RuntimeError:
                pass  # the event loop is closed, so nothing waits for the answer

        self.then(settle_in_loop)

    def __repr__(self) -> str:
        state = "waiting" if not self.done else "settled" if self.error is None else f"failed: {self.error}"
        return f"<{type(self).__name__} {state}>"


def _copy_of(error: BaseException) -> BaseException:
    """Return an equal error to raise.

    A raised error refers to the local variables of all functions that it passes. The reply would keep them alive, for
    example an item that returns to its queue when it is collected.
    """
    duplicate: BaseException = copy.copy(error)
    duplicate.__cause__ = error.__cause__
    return duplicate


def settled[T](value: T) -> Reply[T]:
    """Return a reply with a value."""
    reply: Reply[T] = Reply()
    reply.set(value)
    return reply


def failed(error: BaseException) -> Reply[Any]:
    """Return a reply with an error."""
    reply: Reply[Any] = Reply()
    reply.fail(error)
    return reply


def no_pause(seconds: float, call: Callable[[], Any]) -> None:
    """The timer of :func:`carry` for flows without pauses."""
    raise AssertionError("these flows never pause")


def carry[T](flow: Flow[T], at: Callable[[float, Callable[[], Any]], Any], reply: Reply[T] | None = None) -> Reply[T]:
    """Run a flow by callbacks. Each step runs in the thread that answers the previous step.

    ``at(monotonic time, call)`` starts a timer for the pauses of the flow.
    """
    result: Reply[T] = Reply() if reply is None else reply

    def run_steps(answered: Any) -> None:
        # Available answers are handled in this loop, without a callback.
        while True:
            try:
                step: Step
                if answered is None:
                    step = flow.send(None)
                else:
                    try:
                        value = answered.wait(0.0)
                    except Exception as error:
                        step = flow.throw(error)
                    else:
                        step = flow.send(value)
            except StopIteration as end:
                result.set(end.value)
                return
            except BaseException as error:
                result.fail(error)
                return
            if isinstance(step, Pause):
                at(time.monotonic() + step.seconds, lambda: run_steps(None))
                return
            answered = step
            if not answered.done:
                answered.then(run_steps)
                return

    run_steps(None)
    return result
