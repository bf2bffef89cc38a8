"""Operations on a cluster, written once for threads and for asyncio: a generator that yields its waits.

A :data:`Flow` sends requests itself, because sending never blocks. It yields each :class:`Answer` that it needs, or a
:class:`Pause`. :func:`run` runs a flow in a thread, :mod:`quorate.client.runner` in an event loop. The answer is the
value of ``yield``, and errors are raised there. That includes KeyboardInterrupt and the cancellation of a task, so that
a flow can undo what it has begun.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeAlias, TypeVar, final

from quorate._forks import after_fork
from quorate._switches import warn_if_boolean
from quorate.engine.shutdown import rest_if_over
from quorate.errors import Indeterminate, InvalidArgument, NodeFailed, QuorateError, Rejected

__all__ = ["Answer", "Flow", "Future", "Pause", "Step", "done", "run", "seconds", "wait_for"]

T = TypeVar("T")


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


def run(flow: Flow[T], take_step: Callable[[Step], Any] | None = None) -> T:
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
            except BaseException as error:  # noqa: PERF203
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


def done(value: T) -> Flow[T]:
    """Return a flow that returns this value at once."""
    return value
    yield


def seconds(timeout: float, name: str = "timeout") -> float:
    """Check a timeout in seconds. Raises InvalidArgument if it is negative, infinite or not a number."""
    if not isinstance(timeout, (int, float)) or not 0 <= timeout < 1e9:
        raise InvalidArgument(f"invalid timeout {timeout!r}: expected a finite number of seconds, at least 0")
    if type(timeout) is bool:
        warn_if_boolean(name, timeout)
    return float(timeout)


@final
class Future(Generic[T]):
    """The result of an operation that was sent with ``submit``. Any thread may call :meth:`result`.

    A signal handler may call it too while its thread waits for the same result.
    """

    def __init__(self, flow: Flow[T]) -> None:
        self._flow = flow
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
        steps = self._steps[:]
        return self._ended or (bool(steps) and not isinstance(steps[0], Pause) and steps[0].done)

    def result(self) -> T:
        """Wait for the result and return it, or raise the error. The timeout is the one given to ``submit``."""
        if not self._ended and self._generation != _generation:
            raise NodeFailed(
                "this request was sent by the parent process and cannot be awaited in a forked child; connect "
                "again in the child",
                outcome=Indeterminate("only the parent process gets the outcome"),
            )
        with self._lock:
            while not self._ended:
                self._wait()
        if self._error is not None:
            rest_if_over()
            raise self._error
        return self._value

    def _wait(self) -> None:
        steps = self._steps[:]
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
            self._steps.remove(step)  # atomic: a signal handler may have resumed the flow meanwhile
        except ValueError:
            return
        self._resume(resume)

    def _resume(self, resume: Callable[[], Step]) -> None:
        try:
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
