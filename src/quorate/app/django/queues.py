"""Django's tasks of one queue are the runs of one task. They wait, run and are retried as other tasks are.

They differ in two things. That task has an input and a step of its own, which stored runs rely on. And its rows have a
``history``, with each attempt's worker and error, which is stored together with the attempt's outcome.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import traceback
from collections.abc import Coroutine, Sequence
from typing import Any, Final, final

import msgspec
from django.db import close_old_connections

import quorate.app as q
from quorate.app.django.calls import ChildQueue, TaskCaller, TaskCanceled, run_async_task
from quorate.app.django.options import QueueOptions
from quorate.app.django.results import VERSION, Enqueued, TaskState, attempts_of, state_of
from quorate.app.model.context import current
from quorate.app.model.functions import call_function
from quorate.app.tasks.children.pool import run_in_process
from quorate.app.tasks.execution.executor import Execution
from quorate.app.tasks.row import PastAttempt
from quorate.app.values.tracebacks import ChildTraceback
from quorate.app.workflows.attempts.attempt import Attempt
from quorate.app.workflows.replay.program import POLICY, QueuedStep
from quorate.errors import QuorateError

__all__ = ["define_queue"]

TRACEBACK_BYTES_MAX: Final = 32_000
"""Only this many bytes at the end of a traceback are kept."""
HISTORY_CHARACTERS_MAX: Final = 100_000
"""If the tracebacks of a task are longer than this together, the oldest are cut to ``SHORT_CHARACTERS``."""
SHORT_CHARACTERS: Final = 100
ATTEMPTS_MAX: Final = 500
"""A history keeps the first attempt, and the latest ones up to this number."""


def define_queue(
    caller: TaskCaller, queue: q.TaskQueue, options: QueueOptions, child: ChildQueue
) -> type[q.Workflow[Enqueued, str]]:
    """Return the workflow of one queue."""

    def perform_in_thread(self: Any) -> str:
        history = _History(self)
        try:
            value = caller.call(history.state, history.size_max, functools.partial(_wait_in_thread, history.attempt))
            if (interruption := history.attempt.interruption) is not None:
                raise interruption
        except BaseException as error:
            if isinstance(error, concurrent.futures.CancelledError) and self.execution.is_worker_stopping:
                raise  # the worker is exiting
            if history.attempt.is_stopped:
                history.report_if_ended(caller)
            elif (last_error := q.wait(history.add_error(error))) is not None:
                caller.send_failure(history.state, last_error)
            raise
        caller.send_success(history.state, value)
        return value

    async def perform_in_process(self: Any) -> str:
        history = _History(self)
        try:
            input = child.encode_input(history.state, history.size_max)
            value: str = await run_in_process(child, input, options.grace)
        except (Exception, asyncio.CancelledError) as error:
            # The worker reports the failure, because the child may be dead, and does not know whether a retry follows.
            if history.attempt.is_stopped:
                history.report_if_ended(caller)
            elif (last_error := await history.add_error(error)) is not None:
                await call_function(caller.send_failure, history.state, last_error)
            raise
        return value

    function = perform_in_process if options.process else perform_in_thread
    function.__name__ = "perform"
    step = q.step(
        retry=options.retry, timeout=options.timeout, concurrency=options.concurrency, keep_late=options.keep_late
    )

    class Queue(q.Workflow[Enqueued, str]):
        perform: Any = step(function)
        __quorate_queued__ = QueuedStep(
            queue, "perform", getattr(perform, POLICY), options.process, caller.describe,
            child if options.process else None,
        )  # fmt: skip

        def check_input(self, enqueued: Enqueued) -> None:
            # Web apps are often deployed before workers, so this worker may be too old for the task. Raising here
            # leaves the run to other workers, or stuck until a newer one takes it.
            if enqueued.version != VERSION:
                raise LookupError(f"the task is stored in version {enqueued.version}: upgrade Quorate in all workers")
            if caller.find_task(enqueued.task) is None:
                raise LookupError(f"this worker has no task {enqueued.task!r}: deploy it, or end the run")

        async def run(self, enqueued: Enqueued) -> str:
            raise NotImplementedError("a worker calls perform() for each attempt")

    return Queue


def _wait_in_thread(attempt: Attempt, code: Coroutine[Any, Any, Any]) -> Any:
    """Run an async task on the worker's event loop, until it ends or its attempt is interrupted."""
    # Release this thread's connection. A receiver of task_started may have taken it from the pool, and the task may
    # need it.
    close_old_connections()
    try:
        return q.wait(run_async_task(code))
    except TaskCanceled as error:
        # With keep_late, a timeout cancels the coroutine but does not interrupt the attempt. The attempt then ends with
        # whatever this thread raises, so raise TimeoutError.
        if attempt.interruption is not None:
            raise
        raise TimeoutError("the task has reached its timeout") from error


@final
class _History:
    """Adds the running attempt to the ``history`` of its row. ``state`` is the task as that attempt sees it."""

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._execution: Final[Execution] = queue.execution
        if (attempt := self._execution.attempt) is None:  # its thread has begun too late
            raise concurrent.futures.CancelledError
        self.attempt: Final = attempt
        row, program = self._execution.claimed.row, self._execution.program
        self.state = TaskState(row.id, program.decode(queue.input, Enqueued, "the input"), "RUNNING", attempts_of(row))
        self._execution.history = _bounded(self.state.attempts)
        self.size_max: Final[int] = self._execution.value_max - len(msgspec.msgpack.encode(self._execution.history))

    async def add_error(self, raised: BaseException) -> BaseException | None:
        """Note how the attempt has failed. If no attempt follows, return the error that ends the task."""
        interruption = self.attempt.interruption
        error = interruption or raised
        if isinstance(interruption, q.Canceled):  # this error belongs to the task, as in state_of()
            self.state = self.state._replace(errors=[(_path_of(error), str(error))])
        elif not isinstance(error, q.RetryAfter):
            *earlier, own = self.state.attempts
            own = PastAttempt(own.worker, own.started, _path_of(error), _format_traceback(error, raised))
            self.state = self.state._replace(attempts=[*earlier, own])
            self._execution.history = _bounded(self.state.attempts)
        return error if await self.attempt.is_last_failure(error) else None

    def report_if_ended(self, caller: TaskCaller) -> None:
        """Send ``task_finished`` if the attempt was stopped because an operator has ended its run. Thread-safe.

        Only the row says why the attempt was stopped. It is read in the background.
        """
        site, context = self._execution, current.get()

        async def report() -> None:
            try:
                state = state_of(site.program, await self._queue.at(self.state.id)._call("row"))
            except QuorateError:  # the run is erased, or an outage has stopped the attempt
                return
            reason = dict(state.errors).get("quorate.errors.Canceled")
            # If a later attempt has begun, that attempt sends the signal.
            if reason is not None and len(state.attempts) <= len(self.state.attempts):
                current.set(context)
                await call_function(caller.send_failure, state, q.Canceled(reason))

        def start() -> None:
            if not site.is_worker_stopping:
                site.worker_tasks.start(report())

        with contextlib.suppress(RuntimeError):  # the loop is closed
            site.worker_tasks.loop.call_soon_threadsafe(start)


def _bounded(attempts: Sequence[PastAttempt]) -> tuple[PastAttempt, ...]:
    """Return the part of a task's attempts that its row keeps."""
    if len(attempts) > ATTEMPTS_MAX:
        attempts = [attempts[0], *attempts[1 - ATTEMPTS_MAX :]]
    kept, size = list[PastAttempt](), 0
    for attempt in reversed(attempts):
        size += len(attempt.traceback)
        is_cut = size > HISTORY_CHARACTERS_MAX
        kept.append(
            msgspec.structs.replace(attempt, traceback=attempt.traceback[-SHORT_CHARACTERS:]) if is_cut else attempt
        )
    return tuple(reversed(kept))


def _path_of(error: BaseException) -> str:
    cls = q.Canceled if isinstance(error, q.Canceled) else type(error)
    return f"{cls.__module__}.{cls.__qualname__}"


def _format_traceback(error: BaseException, raised: BaseException) -> str:
    """Return the traceback of an attempt's error. If that is a timeout, the code may have ``raised`` another one."""
    if isinstance(error.__cause__, ChildTraceback):
        return error.__cause__.text
    if error is not raised and not isinstance(raised, asyncio.CancelledError):
        error.__context__ = raised
    data = "".join(traceback.format_exception(error)).encode(errors="backslashreplace")
    return data[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
