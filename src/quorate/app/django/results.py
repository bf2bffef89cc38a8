"""What is stored about a task of Django, and how that becomes Django's ``TaskResult``.

The run's journal has the task's input and outcome. A ``TaskResult`` also needs the worker and the traceback of each
attempt, which the run's output ``attempts`` has. docs/internals/formats.md describes both.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec
from django.conf import settings
from django.tasks import base

import quorate.app as q
from quorate.app.core.records.runs import END, INPUT
from quorate.app.workflows.operations.control import read_journal
from quorate.app.workflows.outputs import page_method

__all__ = ["VERSION", "AttemptRecord", "Enqueued", "TaskState", "read_attempts", "read_state"]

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


class AttemptRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one attempt. A later record with the same number adds the error."""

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
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC if settings.USE_TZ else None)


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


async def read_state(run: q.WorkflowHandle[Enqueued, str]) -> TaskState:
    """Return the state of a task from its run. Raises NoSuchRun."""
    journal, running_steps = await read_journal(run)
    record, program = journal.record, run._program
    attempts = await read_attempts(run)  # read after the journal, so that an outcome never lacks its attempt
    state = TaskState(run.id, program.decode(journal.entries[INPUT].value, Enqueued, "the input"), attempts=attempts)
    if record.ended is None:
        entries = [*(journal.entries | running_steps).values(), *(() if running_steps else record.waits)]
        # An entry without a position has no outcome yet. With ``until``, it waits, for example for its next attempt.
        is_waiting = any(not entry.position and (entry.until is not None or entry.kind == "sleep") for entry in entries)
        return state._replace(
            status="RUNNING" if attempts and record.status == "running" and not is_waiting else "READY"
        )
    state, end = state._replace(finished_at=record.ended), journal.entries[END]
    if end.error is None:
        return state._replace(status="SUCCESSFUL", value=program.decode(end.value, str, "the result"))
    is_error_in_attempts = end.error.kind == "StepFailed" and attempts and attempts[-1].error_class
    errors = [] if is_error_in_attempts else [(f"quorate.errors.{end.error.kind}", end.error.message)]
    return state._replace(status="FAILED", errors=errors)
