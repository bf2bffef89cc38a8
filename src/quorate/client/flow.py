"""Operations on a cluster, written once for threads and for asyncio: a generator that yields its waits.

A :data:`Flow` sends requests itself, because sending never blocks. It yields each :class:`Answer` that it needs, or a
:class:`Pause`. :func:`run` runs a flow in a thread, :mod:`quorate.client.runner` in an event loop. The answer is the
value of ``yield``, and errors are raised there. That includes KeyboardInterrupt and the cancellation of a task, so that
a flow can undo what it has begun.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import math
import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar, final

from quorate._process.forks import after_fork
from quorate._switches import refuse_boolean
from quorate.engine.interrupts import attempt
from quorate.engine.shutdown import rest_if_over
from quorate.errors import Indeterminate, InvalidArgument, NodeFailed, QuorateError, Rejected

__all__ = [
    "Answer",
    "Flow",
    "Future",
    "Pause",
    "Step",
    "call_logging_errors",
    "check_callback",
    "done",
    "not_done",
    "run",
    "seconds",
    "wait_for",
    "wait_limit",
]

T = TypeVar("T")

_HANDOVER_SECONDS = 1.0

_log = logging.getLogger("quorate.client")


class Answer(Protocol):
    """A request that was sent, and its answer."""

    def wait(self, timeout: float | None = None) -> Any:
        """Wait for the answer and return it, or raise the error."""

    def attach(self, completions: Any, attached: object) -> None:
        """Let :class:`~quorate.engine._engine.Completions` return ``attached`` when the answer is there."""

    @property
    def done(self) -> bool:
        """Whether :meth:`wait` would return at once."""


@dataclass(frozen=True)
class Pause:
    """Yielded by a flow that continues after so many seconds."""

    seconds: float


Step: TypeAlias = "Answer | Pause"
Flow: TypeAlias = Generator[Step, Any, T]


_generation = 0
"""How often the process was forked. A child can tell by it which requests its parent has sent."""


def _count_fork() -> None:
    global _generation
    _generation += 1


after_fork(_count_fork)


def run[T](flow: Flow[T], take_step: Callable[[Step], Any] | None = None) -> T:
    """Run a flow in this thread, and return its result. Ctrl-C interrupts every wait.

    ``take_step`` replaces the plain wait for each step. What it raises is raised in the flow.

    >>> def twice() -> Flow[int]:
    ...     yield Pause(0.0)
    ...     return 2
    >>> run(twice())
    2
    """
    take_step = take_step or _take_step
    try:
        step = next(flow)
        while True:
            try:
                answer = take_step(step)
            except BaseException as error:
                step = flow.throw(error)
            else:
                step = flow.send(answer)
    except StopIteration as end:
        result: T = end.value
        return result
    except QuorateError:
        rest_if_over()
        raise


def _take_step(step: Step) -> Any:
    if isinstance(step, Pause):
        time.sleep(step.seconds)
        return None
    return step.wait() if wait_in_greenlet is None else wait_in_greenlet(step, None)


wait_in_greenlet: Callable[[Answer, float | None], Any] | None = None
"""Replaces :meth:`Answer.wait` in a program that gevent has patched: see `client/greenlets.py`."""


def wait_for(answer: Answer, timeout: float | None) -> Any:
    """Wait for an answer in a thread or a greenlet; see :meth:`Answer.wait`."""
    return answer.wait(timeout) if wait_in_greenlet is None else wait_in_greenlet(answer, timeout)


def done[T](value: T) -> Flow[T]:
    """Return a flow that returns this value at once."""
    return value
    yield


def seconds(timeout: float, name: str = "timeout") -> float:
    """Check a timeout in seconds. Raises InvalidArgument if it is negative, infinite or not a number."""
    if not isinstance(timeout, (int, float)) or not 0 <= timeout < 1e9:
        raise InvalidArgument(f"invalid {name} {timeout!r}: expected a finite number of seconds, at least 0")
    if type(timeout) is bool:
        refuse_boolean(name, timeout)
    return float(timeout)


def wait_limit(timeout: float | None) -> float | None:
    """Check the timeout of a wait for a future. As in `concurrent.futures`, a negative one has passed."""
    if timeout is None or timeout == math.inf:
        return None
    return 0.0 if isinstance(timeout, (int, float)) and timeout < 0 else seconds(timeout)


def not_done(timeout: float | None) -> Exception:
    """Return the error of a wait for a future. It is not a QuorateError, which would be the operation's outcome."""
    return TimeoutError(f"the operation is still pending after {timeout} s; wait for it again")


def check_callback(callback: object) -> None:
    """Raise InvalidArgument unless a future can call this."""
    if not callable(callback) or inspect.iscoroutinefunction(callback):
        raise InvalidArgument(f"invalid callback {callback!r}: expected a plain function that takes the future")


def call_logging_errors[T](callback: Callable[[T], object], future: T) -> None:
    """Call the callback of a future that is done."""
    try:
        callback(future)
    except Exception:
        _log.exception("a callback raised an exception when called with %r", future)


@final
class Future[T]:
    """The result of an operation that was sent with ``submit``. Any thread may call :meth:`result`.

    A signal handler may call it too while its thread waits for the same result.
    """

    def __init__(self, flow: Flow[T], notify: Callable[..., None] = lambda call: call()) -> None:
        self._flow = flow
        self._notify = notify  # runs the waits of callbacks
        self._lock = threading.RLock()
        self._generation = _generation
        self._steps: list[Step] = []  # the step that the flow waits for; empty while it runs, and at its end
        self._ended = False  # _value or _error is set
        self._value: T
        self._error: BaseException | None = None
        try:
            self._steps.append(next(flow))
        except StopIteration as end:
            self._value = end.value
            self._ended = True

    @property
    def done(self) -> bool:
        """Whether :meth:`result` returns at once."""
        steps = list(self._steps)
        return self._ended or (bool(steps) and not isinstance(steps[0], Pause) and steps[0].done)

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result and return it, or raise the error.

        Raises ``TimeoutError`` after ``timeout`` seconds. The operation then goes on, until the
        timeout that was given to ``submit``.
        """
        if (error := self.exception(timeout)) is not None:
            rest_if_over()
            raise error
        return self._value

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait like :meth:`result`, and return the error, or None."""
        if self._ended:
            return self._error
        self._check_process()
        if timeout is None or (limit := wait_limit(timeout)) is None:
            with self._lock:
                while not self._ended:
                    self._wait()
        elif not self._wait_until(time.monotonic() + limit):
            raise not_done(timeout)
        return self._error

    def add_done_callback(self, callback: Callable[[Future[T]], object]) -> None:
        """Call ``callback(future)`` when the future is done, and log its exception.

        If the future is done already, the call comes at once. Other callbacks of a client share a thread, and run in
        the order in which they were added. They may use the client.
        """

        def wait_and_call() -> None:
            self.exception()
            call_logging_errors(callback, self)

        check_callback(callback)
        self._check_process()
        if self.done:
            wait_and_call()
        else:
            self._notify(wait_and_call)

    def _check_process(self) -> None:
        if not self._ended and self._generation != _generation:
            raise NodeFailed(
                "this request was sent by the parent process and cannot be awaited in a forked child; connect "
                "again in the child",
                outcome=Indeterminate("only the parent process gets the outcome"),
            )

    def _wait_until(self, deadline: float) -> bool:
        """Take the steps that are answered in time, and return whether the flow has ended."""
        # If the answer is there, another thread holds the lock only to take it.
        seconds = max(deadline - time.monotonic(), _HANDOVER_SECONDS if self.done else 0.0)
        taken: list[bool] = []
        try:
            taken += attempt(self._lock.acquire, seconds)
            return self._take_steps_until(deadline) if taken else self._ended
        finally:
            if taken:
                self._lock.release()

    def _take_steps_until(self, deadline: float) -> bool:
        while not self._ended:
            for step in list(self._steps):
                left = max(deadline - time.monotonic(), 0.0)
                if isinstance(step, Pause):
                    continue  # pauses between attempts are short
                with contextlib.suppress(QuorateError):  # _wait() passes it to the flow
                    wait_for(step, left)
                if not step.done:
                    return False
            self._wait()
            if time.monotonic() > deadline and not self.done:
                return False
        return True

    def _wait(self) -> None:
        steps = list(self._steps)
        if not steps:
            if self._ended:
                return
            raise Rejected(
                "cannot read this result in a signal handler that interrupted its reading; read it after the handler"
            )
        (step,) = steps
        resume: Callable[[], Step]
        try:
            # Ctrl-C is raised to the caller, not into the flow, so that a later call can still get the result.
            answer = _take_step(step)
        except QuorateError as error:
            caught = error
            resume = lambda: self._flow.throw(caught)  # noqa: E731
        else:
            resume = lambda: self._flow.send(answer)  # noqa: E731
        try:
            try:
                self._steps.remove(step)  # atomic: a signal handler may have resumed the flow meanwhile
            except ValueError:
                return
            self._steps.append(resume())
        except StopIteration as end:
            self._value = end.value
            self._ended = True
        except QuorateError as error:
            self._error = error
            self._ended = True
        except BaseException:
            self._error = Indeterminate("the result was lost because its reading was interrupted")
            self._ended = True
            raise

    def __repr__(self) -> str:
        return f"<Future {'done' if self.done else 'waiting'}>"
