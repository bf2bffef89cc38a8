"""What is stored about a task of Django, and how that becomes Django's ``TaskResult``.

The task's row has its input and its outcome. A ``TaskResult`` also needs the worker and the traceback of each attempt,
which the row's ``history`` has. docs/internals/formats.md describes both.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec
from django.conf import settings
from django.tasks import base

from quorate.app.tasks.row import PastAttempt, TaskRow
from quorate.app.workflows.replay.program import Program

__all__ = ["VERSION", "Enqueued", "TaskState", "attempts_of", "state_of"]

VERSION: Final = 1
"""The version of the layout of :class:`Enqueued`."""


class Enqueued(msgspec.Struct, frozen=True):
    """The input of a run. ``arguments`` is the JSON of ``[args, kwargs]``, and times are in seconds since 1970."""

    version: int
    task: str
    arguments: str
    queue: str
    priority: int
    enqueued_at: float
    run_after: float | None


class TaskState(NamedTuple):
    """Everything known about a task's run.

    ``value`` is the task's result as JSON. ``errors`` has the class path and text of each error that is not already in
    ``attempts``.
    """

    id: str
    enqueued: Enqueued
    status: str = "READY"
    attempts: Sequence[PastAttempt] = ()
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
            started_at=_to_datetime(attempts[0].started) if attempts else None,
            last_attempted_at=_to_datetime(attempts[-1].started) if attempts else None,
            errors=[base.TaskError(exception_class_path=path, traceback=text) for path, text in errors],
            worker_ids=[attempt.worker for attempt in attempts],
        )  # fmt: skip
        object.__setattr__(result, "_return_value", json.loads(self.value))
        return result


def _to_datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC if settings.USE_TZ else None)


def attempts_of(row: TaskRow) -> list[PastAttempt]:
    """Return the attempts of a task so far, including one that is running."""
    running = [] if row.claim is None else [PastAttempt(row.claim.worker, row.claim.at)]
    return [*(row.history or ()), *running]


def state_of(program: Program, row: TaskRow) -> TaskState:
    """Return the state of a task from its row."""
    attempts = attempts_of(row)
    state = TaskState(row.id, program.decode(row.input, Enqueued, "the input"), attempts=attempts)
    if row.ended is None:
        return state._replace(status="RUNNING" if row.state == "executing" else "READY")
    state = state._replace(finished_at=row.ended)
    if (error := row.error) is None:
        assert row.entry is not None, "the task has completed"
        return state._replace(status="SUCCESSFUL", value=program.decode(row.entry.value, str, "the result"))
    is_error_in_attempts = error.kind == "StepFailed" and attempts and attempts[-1].error_class
    errors = [] if is_error_in_attempts else [(f"quorate.errors.{error.kind}", error.message)]
    return state._replace(status="FAILED", errors=errors)
