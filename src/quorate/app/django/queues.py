"""Django's tasks of one queue are the runs of one workflow, which wait in a :class:`TaskQueue` as other tasks do.

The run's journal has the task's input and outcome. Django's ``TaskResult`` also needs the worker and the traceback of
each attempt, so the step emits those to the workflow's output ``attempts``. docs/internals/formats.md describes
:class:`Enqueued` and :class:`AttemptRecord`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import json
import time
import traceback
from collections.abc import Callable, Coroutine, Sequence
from datetime import datetime, timezone
from typing import Any, Final, NamedTuple, final

import msgspec
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.conf import settings
from django.db import connections

import quorate.app as q
from quorate.app.core._core import run_value_max
from quorate.app.core.durations import FOREVER_SECONDS
from quorate.app.django.task_api import base, normalize_json, signals
from quorate.app.model.context import current
from quorate.app.transport.waiting import wait_for
from quorate.app.values.exceptions import is_from_stop_signal, is_outage_or_refusal
from quorate.app.workflows.outputs import page_method
from quorate.app.workflows.replay.program import POLICY, QueuedStep
from quorate.errors import QuorateError

__all__ = ["VERSION", "AttemptRecord", "AttemptRunner", "Enqueued", "TaskState", "define_queue", "read_attempts"]

VERSION: Final = 1
"""The version of the layout of :class:`Enqueued`."""
TRACEBACK_BYTES_MAX: Final = 32_000
"""Only this many bytes at the end of a traceback are kept."""


class Enqueued(msgspec.Struct, frozen=True):
    """The input of a run. ``arguments`` is the JSON of ``[args, kwargs]``, and times are in seconds since 1970."""

    version: int
    task: str
    arguments: str
    queue: str
    priority: int
    enqueued_at: float
    run_after: float | None


class AttemptRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one attempt. It is emitted when the attempt starts, and again with the error if it fails."""

    number: int
    worker: str
    started_at: float
    error_class: str = ""
    traceback: str = ""


class TaskState(NamedTuple):
    """Everything known about a task's run.

    ``value`` is the task's result as JSON. ``errors`` has the class path and text of each error that is not already in
    ``attempts``.
    """

    id: str
    enqueued: Enqueued
    status: str = "READY"
    attempts: Sequence[AttemptRecord] = ()
    finished_at: float | None = None
    value: str = "null"
    errors: Sequence[tuple[str, str]] = ()

    def to_result(self, task: Any, backend: str) -> Any:
        """Return Django's ``TaskResult`` for a declared ``task``."""
        enqueued, attempts = self.enqueued, self.attempts
        args, kwargs = json.loads(enqueued.arguments)
        errors = [
            *((attempt.error_class, attempt.traceback) for attempt in attempts if attempt.error_class),
            *self.errors,
        ]
        result = base.TaskResult(
            task=task.using(
                priority=enqueued.priority, queue_name=enqueued.queue, run_after=_to_datetime(enqueued.run_after),
                backend=backend,
            ),
            id=self.id, status=base.TaskResultStatus(self.status), args=args, kwargs=kwargs, backend=backend,
            enqueued_at=_to_datetime(enqueued.enqueued_at), finished_at=_to_datetime(self.finished_at),
            started_at=_to_datetime(attempts[0].started_at) if attempts else None,
            last_attempted_at=_to_datetime(attempts[-1].started_at) if attempts else None,
            errors=[base.TaskError(exception_class_path=path, traceback=text) for path, text in errors],
            worker_ids=[attempt.worker for attempt in attempts],
        )  # fmt: skip
        object.__setattr__(result, "_return_value", json.loads(self.value))
        return result


def _to_datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, timezone.utc if settings.USE_TZ else None)


async def read_attempts(run: q.WorkflowHandle[Enqueued, str]) -> list[AttemptRecord]:
    """Return the attempts of a run so far. Unlike ``run.events()``, this does not wait for future attempts."""
    attempts: dict[int, AttemptRecord] = {}
    after = 0
    while True:
        page = await run.caller.call(run, page_method(run.definition.name), ("attempts", after, 0.0), {})
        for item in page.items:
            if not isinstance(item, tuple):  # a tuple is not a record, but a marker that the step was retried
                attempt = run._program.decode(item, AttemptRecord, "an attempt")
                attempts[attempt.number] = attempt
        if page.is_last or not page.items:
            return list(attempts.values())
        after += len(page.items)


@final
class AttemptRunner(NamedTuple):
    """Runs the attempts of tasks for the backend ``alias``. ``sender`` is the backend's class, for Django's signals."""

    app: q.App
    alias: str
    sender: type
    find_task: Callable[[str], Any]
    retry: q.Retry

    def attempt(self, workflow: Any, enqueued: Enqueued) -> str:
        """Make one attempt in this thread, and return the JSON of its result."""
        task, context = self.find_task(enqueued.task), current.get()
        assert context is not None, "this is a step"
        deadline, threads = context.deadline or 0.0, context.runtime.threads
        worker = next((running for running in self.app._running if running.runtime.threads is threads), None)
        if worker is None:  # it has just stopped
            raise q.RetryAfter(0)
        state = TaskState(workflow.id, enqueued, "RUNNING", q.wait(_record_attempt_start(workflow, worker.name)))
        result = state.to_result(task, self.alias)
        signals.task_started.send_robust(self.sender, task_result=result)
        try:
            context_argument = [base.TaskContext(task_result=result)] if task.takes_context else []
            value = task.func(*context_argument, *result.args, **result.kwargs)
            if inspect.iscoroutine(value):
                value = q.wait(_run_async_task(value, deadline - time.monotonic()))
            if time.monotonic() >= deadline:
                raise TimeoutError("the task has taken longer than its timeout")
            encoded = json.dumps(normalize_json(value))
            _check_size(encoded, run_value_max(worker.store))
        except (q.RetryAfter, concurrent.futures.CancelledError):  # CancelledError means that the worker is exiting
            raise
        except BaseException as error:
            record = _with_error(state.attempts[-1], error)
            q.wait(workflow.attempts.emit(record))
            is_last_attempt = self.retry.attempts is not None and q.attempt() >= self.retry.attempts
            if is_from_stop_signal(error) and worker.engine is not None:
                q.wait(worker.engine.await_stop_notice())
            is_prevented = is_outage_or_refusal(error) or (is_from_stop_signal(error) and not worker.is_ready)
            if isinstance(error, q.GiveUp) or (is_last_attempt and not is_prevented):
                self._send_task_finished(task, state._replace(status="FAILED", attempts=[*state.attempts[:-1], record]))
            raise
        self._send_task_finished(task, state._replace(status="SUCCESSFUL", value=encoded))
        return encoded

    def _send_task_finished(self, task: Any, state: TaskState) -> None:
        result = state._replace(finished_at=q.now().timestamp()).to_result(task, self.alias)
        signals.task_finished.send_robust(self.sender, task_result=result)


def _check_size(result: str, size_max: int) -> None:
    """Fail the task if its result cannot be stored. Otherwise its run would be stuck, and each new worker repeat it."""
    if (size := len(msgspec.msgpack.encode(result))) > size_max:
        raise q.GiveUp(
            f"the task's result has {size:,} bytes, and at most {size_max:,} fit: store the data elsewhere, and return "
            "a reference to it"
        )


async def _record_attempt_start(workflow: Any, worker: str) -> list[AttemptRecord]:
    """Record the start of an attempt, and return all attempts."""
    try:
        earlier_attempts = await read_attempts(workflow.at(workflow.id))
    except QuorateError:  # the task's code has not run yet, so retry without counting a failed attempt
        raise q.RetryAfter(1.0) from None
    attempt = AttemptRecord(len(earlier_attempts) + 1, worker, q.now().timestamp())
    await workflow.attempts.emit(attempt)
    return [*earlier_attempts, attempt]


async def _run_async_task(code: Coroutine[Any, Any, Any], seconds: float) -> Any:
    """Run the code of an async task. Its ORM queries get their own thread and connection, as an ASGI request's do."""

    async def run() -> Any:
        try:
            return await code
        except (SystemExit, KeyboardInterrupt) as error:  # asyncio would let these end the worker
            raise RuntimeError(f"the task has raised {error!r}") from error

    async with ThreadSensitiveContext():
        try:
            return await wait_for(run(), min(seconds, FOREVER_SECONDS))
        finally:
            # In this task, asgiref would pass the error on to the thread, and so put it into a reference cycle.
            await asyncio.create_task(sync_to_async(connections.close_all)())


def _with_error(attempt: AttemptRecord, error: BaseException) -> AttemptRecord:
    text = "".join(traceback.format_exception(error)).encode(errors="backslashreplace")[-TRACEBACK_BYTES_MAX:]
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    return msgspec.structs.replace(attempt, error_class=path, traceback=text.decode(errors="ignore"))


def define_queue(
    runner: AttemptRunner, queue: q.TaskQueue, timeout: Any, concurrency: int
) -> type[q.Workflow[Enqueued, str]]:
    """Return the workflow of one queue. Raises InvalidArgument or ConfigError for an invalid option."""

    class Queue(q.Workflow[Enqueued, str]):
        attempts = q.Output(AttemptRecord)

        async def run(self, enqueued: Enqueued) -> str:
            # Web apps are often deployed before workers, so this worker may be too old for the task. Raising here
            # leaves the run stuck, not failed, until a newer worker takes it.
            if enqueued.version != VERSION:
                raise LookupError(f"the task is stored in version {enqueued.version}: upgrade Quorate in all workers")
            if runner.find_task(enqueued.task) is None:
                raise LookupError(f"this worker has no task {enqueued.task!r}: deploy it, or end the run")
            return await self.perform(enqueued)

        @q.step(retry=runner.retry, timeout=timeout, concurrency=concurrency)
        def perform(self, enqueued: Enqueued) -> str:
            return runner.attempt(self, enqueued)

        __quorate_queued__ = QueuedStep(queue, "perform", getattr(perform, POLICY), is_async=False)

    return Queue
