"""Django's tasks of one queue are the runs of one workflow. They wait, run and are retried as other tasks are.

They differ in two things. The workflow has an input and a step of its own, which stored tasks rely on. And it has the
output ``attempts``, with each attempt's worker and error. The run's record implies the first item of that output, so a
task that succeeds at once stores no item.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import traceback
from collections.abc import Coroutine
from typing import Any, Final, final

import msgspec
from django.db import close_old_connections

import quorate.app as q
from quorate.app.calling.outage_wait import within_timeout
from quorate.app.core.records.runs import FirstAttempt
from quorate.app.django.calls import ChildQueue, TaskCaller, TaskCanceled, run_async_task
from quorate.app.django.options import QueueOptions
from quorate.app.django.results import VERSION, AttemptRecord, Enqueued, TaskState, read_attempts, read_state
from quorate.app.model.context import current
from quorate.app.model.functions import call_function
from quorate.app.tasks.children.pool import run_in_process
from quorate.app.values.tracebacks import ChildTraceback
from quorate.app.workflows.attempts.attempt import current_attempt
from quorate.app.workflows.replay.program import POLICY, QueuedStep
from quorate.errors import QuorateError

__all__ = ["define_queue"]

TRACEBACK_BYTES_MAX: Final = 32_000
"""Only this many bytes at the end of a traceback are kept."""


def define_queue(
    caller: TaskCaller, queue: q.TaskQueue, options: QueueOptions, child: ChildQueue
) -> type[q.Workflow[Enqueued, str]]:
    """Return the workflow of one queue."""

    def perform_in_thread(self: Any, enqueued: Enqueued) -> str:
        history = _History(self, enqueued)
        q.wait(history.begin())
        try:
            value = caller.call(history.state, history.size_max, _wait_in_thread)
            if (interruption := history.attempt.interruption) is not None:
                raise interruption
        except BaseException as error:
            if isinstance(error, concurrent.futures.CancelledError) and history.attempt.site.is_worker_stopping:
                raise  # the worker is exiting
            if history.attempt.is_stopped:
                history.report_if_ended(caller)
            elif (last_error := q.wait(history.add_error(error))) is not None:
                caller.send_failure(history.state, last_error)
            raise
        caller.send_success(history.state, value)
        return value

    async def perform_in_process(self: Any, enqueued: Enqueued) -> str:
        history = _History(self, enqueued)
        await history.begin()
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
        attempts = q.Output(AttemptRecord)
        perform: Any = step(function)
        __quorate_queued__ = QueuedStep(
            queue, "perform", getattr(perform, POLICY), options.process, caller.describe,
            child if options.process else None, lambda first: msgspec.msgpack.encode(_record_of(first)),
        )  # fmt: skip

        async def run(self, enqueued: Enqueued) -> str:
            # Web apps are often deployed before workers, so this worker may be too old for the task. Raising here
            # leaves the run stuck, not failed, until a newer worker takes it.
            if enqueued.version != VERSION:
                raise LookupError(f"the task is stored in version {enqueued.version}: upgrade Quorate in all workers")
            if caller.find_task(enqueued.task) is None:
                raise LookupError(f"this worker has no task {enqueued.task!r}: deploy it, or end the run")
            context: Any = current.get()
            self.first_attempt = context.replay._record.first_attempt
            value: str = await self.perform(enqueued)
            return value

    return Queue


def _wait_in_thread(code: Coroutine[Any, Any, Any]) -> Any:
    """Run an async task on the worker's event loop, until it ends or its attempt is interrupted."""
    # Release this thread's connection. A receiver of task_started may have taken it from the pool, and the task may
    # need it.
    close_old_connections()
    try:
        return q.wait(run_async_task(code))
    except TaskCanceled as error:
        # With keep_late, a timeout cancels the coroutine but does not interrupt the attempt. The attempt then ends with
        # whatever this thread raises, so raise TimeoutError.
        if current_attempt.get().interruption is not None:
            raise
        raise TimeoutError("the task has reached its timeout") from error


def _record_of(first: FirstAttempt) -> AttemptRecord:
    return AttemptRecord(1, first.worker, first.started)


@final
class _History:
    """Adds the running attempt to the output ``attempts`` of its run. ``state`` is the task as that attempt sees it."""

    def __init__(self, workflow: Any, enqueued: Enqueued) -> None:
        self.attempt: Final = current_attempt.get()
        self.size_max: Final[int] = self.attempt.site.value_max
        self.state = TaskState(workflow.id, enqueued, "RUNNING")
        self._workflow = workflow
        self._implied: list[AttemptRecord] = []
        """The first attempt, if only the run's record may have it. It is stored before any other item."""

    async def begin(self) -> None:
        """Read the earlier attempts, and store the start of this one. The first attempt needs neither."""
        first: FirstAttempt | None = self._workflow.first_attempt
        if first is not None and first.state == "current":
            self._implied = [_record_of(first)]
            self.state = self.state._replace(attempts=self._implied)
            return
        try:
            # Do not wait for an outage here, because that would use up the time limit of the task's code.
            earlier = await within_timeout(read_attempts(self._workflow.at(self.state.id)), 0.0)
        except QuorateError:  # the task's code has not run yet, so retry without counting a failed attempt
            raise q.RetryAfter(1.0) from None
        if first is not None and earlier == [_record_of(first)]:
            self._implied = earlier
        record = AttemptRecord(len(earlier) + 1, self.attempt.site.worker_name, q.now().timestamp())
        self.state = self.state._replace(attempts=[*earlier, record])
        await self._store(record)

    async def add_error(self, raised: BaseException) -> BaseException | None:
        """Store how the attempt has failed. If no attempt follows, return the error that ends the task."""
        interruption = self.attempt.interruption
        error = interruption or raised
        if isinstance(interruption, q.Canceled):  # this error belongs to the task, as in read_state()
            self.state = self.state._replace(errors=[(_path_of(error), str(error))])
            await self._store()
        elif isinstance(error, q.RetryAfter):
            await self._store()
        else:
            record = msgspec.structs.replace(
                self.state.attempts[-1], error_class=_path_of(error), traceback=_format_traceback(error, raised)
            )
            self.state = self.state._replace(attempts=[*self.state.attempts[:-1], record])
            await self._store(record)
        return error if await self.attempt.is_last_failure(error) else None

    def report_if_ended(self, caller: TaskCaller) -> None:
        """Send ``task_finished`` if the attempt was stopped because an operator has ended its run. Thread-safe.

        Only the run's owner knows why the attempt was stopped. The owner may be waiting for this attempt to end, so the
        request is sent in the background.
        """
        site, context = self.attempt.site, current.get()

        async def report() -> None:
            try:
                state = await read_state(self._workflow.at(self.state.id))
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

    async def _store(self, *records: AttemptRecord) -> None:
        implied, self._implied = self._implied, []
        for record in (*implied, *records):
            await self._workflow.attempts.emit(record)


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
