"""A run as a list shows it, and the filter that selects runs. This module does no I/O.

A row is made from concealed values only. So neither a list nor a search can give a hidden value away.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, get_args

import msgspec

from quorate.app.core.records.runs import RunRecord, Stage, Status
from quorate.app.limits.records import check_group
from quorate.app.stats.error_kinds import STATUS_CODE
from quorate.app.values.hidden import MASK
from quorate.app.workflows.journal.records import WorkflowStatus, enqueue_time, to_datetime
from quorate.errors import InvalidArgument

__all__ = [
    "DJANGO_PREFIX", "OPEN", "RESUMABLE", "STAGES", "RunFilter", "RunRow", "describe_call", "describe_status",
    "failure_of", "make_row", "shorten_arguments",
]  # fmt: skip

STAGES: Final = {stage: "queued" if stage == "delayed" else "running" for stage in get_args(Stage)}
"""The stages of tasks, each with its status."""
RESUMABLE: Final = ("stuck", "failed")
OPEN: Final = ("queued", "running", "stuck")
ENDED: Final = ("canceled", "completed", "failed")
DJANGO_PREFIX: Final = "queue-"
"""The tasks of one queue of Django are the runs of one workflow, whose name is this prefix and that of the queue."""
ARGUMENTS_CHARACTERS_MAX: Final = 80

_FAILED_AFTER: Final = re.compile(r"failed after \d+ attempts?")
_STEP: Final = r"""[^\s:]+(?: (?:b?'.*?'|b?".*?"|[^\s:]+)\.\w+)?"""
"""Matches the name of a step or of a call, such as ``Bill 'order-17'.pay``."""
_GAVE_UP: Final = re.compile(rf"^(?:{_STEP} {_FAILED_AFTER.pattern}:|the compensation {_STEP} raised) ")
_ADVICE: Final = "; remove the cause, and resume the run"
_PLACE: Final = re.compile(r"^(?P<step>\S+): (?:a place in )?(?P<where>a free worker|its worker|the limit .*)$")
_VARYING: Final = re.compile(rf"{STATUS_CODE}|(?P<word>[\w@.+-]*\w)")


class RunRow(WorkflowStatus, frozen=True):
    """A run in a list.

    ``task`` is the name of the workflow or task, and for a task of Django its dotted path. ``arguments`` is cut short.
    ``error`` says why the run has failed, is stuck or is retrying. ``since`` is when the task's stage began, and
    ``until`` when its delay or pause ends. Only an executing task has a ``worker``.
    """

    task: str = ""
    queue: str | None = None
    arguments: str = ""
    error: str = ""
    worker: str | None = None
    since: datetime | None = None
    until: datetime | None = None


@dataclass(frozen=True)
class RunFilter:
    """Selects the runs that meet all conditions. An empty text is no condition. Raises InvalidArgument."""

    workflow: str = ""
    """The name of a workflow or task, or the dotted path of a task of Django."""
    status: str = ""
    """The status that a run must have. "ended" matches all runs that have ended, and "open" matches all others."""
    reason: str = ""
    """Text that the error contains, or the error's whole :func:`failure_of`. Case is ignored."""
    line: str = ""
    """The line of code at which the run is stuck, exactly as its status shows it."""
    since: datetime | None = None
    before: datetime | None = None
    """The run was enqueued at or after ``since``, and before ``before``."""
    queue: str = ""
    stage: str = ""
    group: str = ""
    failure: str = ""
    """The whole :func:`failure_of` the error, as a group of failures has it."""
    arguments: str = ""
    """Text that the arguments contain. Case is ignored."""

    def __post_init__(self) -> None:
        if (word := self.status.lower()) in STAGES:
            raise InvalidArgument(f"invalid status {self.status!r}: that is a stage, so write --stage {word}")
        if (word := self.stage.lower()) in ("open", "ended", *get_args(Status)):
            raise InvalidArgument(f"invalid stage {self.stage!r}: that is a status, so write --status {word}")
        if self.status not in ("", "open", "ended", *get_args(Status)):
            raise InvalidArgument(
                f"invalid status {self.status!r}: expected one of {', '.join(get_args(Status))}, or open or ended"
            )
        if self.stage and self.stage not in STAGES:
            raise InvalidArgument(f"invalid stage {self.stage!r}: expected one of {', '.join(STAGES)}")
        if self.stage and self.status not in ("", "open", STAGES[self.stage]):
            raise InvalidArgument(
                f"a task in the stage {self.stage} is {STAGES[self.stage]}, not {self.status}: leave the status out"
            )
        check_group(self.group or None)

    @property
    def statuses(self) -> tuple[str, ...]:
        """The statuses that a match can have, in the order of the index."""
        if self.stage:
            return (STAGES[self.stage],)
        if self.status == "ended":
            return ENDED
        return OPEN if self.status == "open" else (self.status,) if self.status else tuple(sorted(get_args(Status)))

    def for_resume(self) -> RunFilter:
        """Return the filter for a resume, which selects stuck runs unless it has a status. Raises InvalidArgument."""
        if self.stage:
            raise InvalidArgument(f"a task that is {self.stage} continues by itself: select stuck or failed runs")
        if self.status not in ("", *RESUMABLE):
            raise InvalidArgument(f"invalid status {self.status!r}: only stuck and failed runs can be resumed")
        return replace(self, status=self.status or "stuck")

    def for_cancel(self) -> RunFilter:
        """Return the filter for a cancel, which selects only open runs. Raises InvalidArgument."""
        if self.status not in ("", "open", *OPEN):
            raise InvalidArgument(
                f"invalid status {self.status!r}: only queued, running and stuck runs can be canceled"
            )
        return replace(self, status=self.status or "open")

    def for_erase(self) -> RunFilter:
        """Return the filter for an erasure, which selects only ended runs. Raises InvalidArgument."""
        if self.stage or self.status not in ("", "ended", *ENDED):
            raise InvalidArgument(
                f"a run that is {self.stage or self.status} cannot be erased: cancel it first, or select completed, "
                "canceled or failed runs"
            )
        return replace(self, status=self.status or "ended")

    def matches_record(self, record: RunRecord) -> bool:
        """Return whether a run meets all conditions that need neither its input nor its queue."""
        if ("queued" if record.is_queued else record.status) not in self.statuses:
            return False
        if self.stage not in ("", record.stage) or self.group not in ("", record.group):
            return False
        if self.line not in ("", record.line):
            return False
        if self.since is not None and to_datetime(enqueue_time(record)) < self.since:
            return False
        if self.before is not None and to_datetime(enqueue_time(record)) >= self.before:
            return False
        return not (self.reason or self.failure) or self._matches_error(_error_of(record), record.reason)

    def _matches_error(self, error: str, reason: str) -> bool:
        failure, text = failure_of(error), self.reason.casefold()
        has_text = text in error.casefold() or text == failure.casefold()
        # A reason wraps the error in standard words, such as "failed after 3 attempts". Search the whole reason only if
        # the search text contains such words too.
        has_standard_words = bool(_FAILED_AFTER.search(text) or _GAVE_UP.match(text) or _ADVICE in text)
        matches_reason = has_standard_words and text in reason.casefold()
        return (has_text or matches_reason) and self.failure in ("", failure)

    def explain_mismatch(self, run: WorkflowStatus) -> str:
        """Return why a selected run no longer matches and must be skipped, or an empty string if it still matches.

        A run that has only moved on to another stage still matches.
        """
        if self.status in RESUMABLE and run.status != self.status:
            return f"it is {run.stage or run.status} now, and no longer matches"
        if run.status not in RESUMABLE:
            return ""
        is_same = self.line in ("", run.line) and self._matches_error(_error_in(run.reason), run.reason)
        return "" if is_same else "its error has changed since it was counted"

    def matches_call(self, task: str, arguments: str) -> bool:
        """Return whether the result of :func:`describe_call` meets the conditions."""
        return self.workflow in ("", task) and self.arguments.casefold() in arguments.replace(MASK, "").casefold()


def failure_of(error: str) -> str:
    """Return the text by which errors are grouped: its first line, without the numbers and ids in its text.

    >>> failure_of("KeyError: order 4711 of anna@example.com"), failure_of("S3Error: HTTP 503 after 2.5 s")
    ('KeyError: order * of *', 'S3Error: HTTP 503 after * s')
    """

    def generalize(match: re.Match[str]) -> str:
        return "*" if match["word"] and re.search(r"[\d@]", match["word"]) else match[0]

    name, colon, text = error.partition("\n")[0].partition(": ")
    return name + colon + _VARYING.sub(generalize, text) or "(no error)"  # as a filter, "" would select every group


def _error_in(reason: str) -> str:
    return _GAVE_UP.sub("", reason).removesuffix(_ADVICE)


def _error_of(record: RunRecord) -> str:
    if record.status in RESUMABLE:
        return _error_in(record.reason)
    return next((wait.failures[-1].text for wait in record.waits if wait.failures), "")


def describe_call(workflow: str, input: Any) -> tuple[str, str]:
    """Return the name of a run's task, and all its arguments as text. ``input`` is concealed plain data.

    >>> describe_call("render", [4711, "A4"]), describe_call("Checkout", {"cents": 700})
    (('render', '4711, "A4"'), ('Checkout', 'cents=700'))
    """
    task = workflow
    match input:
        case {"task": str(path), "arguments": str(text), "enqueued_at": _} if workflow.startswith(DJANGO_PREFIX):
            try:
                positional, named = msgspec.convert(json.loads(text), tuple[list[Any], dict[str, Any]])
            except ValueError, RecursionError, msgspec.ValidationError:
                positional, named = [text], {}
            task = path
        case list():
            positional, named = input, {}
        case dict():
            positional, named = [], input
        case _:
            positional, named = [] if input is None else [input], {}
    items = [*map(_format_value, positional), *(f"{name}={_format_value(value)}" for name, value in named.items())]
    return task, ", ".join(items)


def _format_value(value: Any) -> str:
    # JSON from Django may hold half of a surrogate pair, which no output could encode.
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace").decode()


def make_row(workflow: str, id: str, record: RunRecord, queue: str | None, task: str, arguments: str) -> RunRow:
    """Return the row of a run. For an executing task, the caller has to add the worker and the attempt's start."""
    status = WorkflowStatus.of(workflow, id, record)
    since, until = None, None
    if status.stage == "waiting":
        since = _to_time(record.due, status.started)
    elif status.stage == "delayed":
        since, until = status.enqueued, _to_time(record.due, status.started)
    elif status.stage == "retrying":
        failed_at = max((wait.failures[-1].ended for wait in record.waits if wait.failures), default=record.started)
        since, until = _to_time(failed_at, status.started), _to_time(record.due, status.started)
    return RunRow(
        **msgspec.structs.asdict(status), task=task, queue=queue, arguments=shorten_arguments(arguments),
        error=_error_of(record), since=since, until=until,
    )  # fmt: skip


def shorten_arguments(text: str) -> str:
    """Cut arguments to the length that a list shows."""
    return text if len(text) <= ARGUMENTS_CHARACTERS_MAX else f"{text[: ARGUMENTS_CHARACTERS_MAX - 1]}…"


def _to_time(seconds: float, like: datetime) -> datetime | None:
    try:
        return datetime.fromtimestamp(seconds, like.tzinfo)
    except OverflowError, ValueError:  # a delay may end after the year 9999
        return None


def describe_status(run: WorkflowStatus, *, has_stage: bool = True) -> str:
    """Return why a run is stuck or has failed, or its stage and what it waits for."""
    reason = f"{run.line}: {run.reason}" if run.line else run.reason
    waits = [_describe_wait(wait, is_task=run.stage is not None) for wait in run.waits]
    if isinstance(run, RunRow) and run.task != run.workflow and _GAVE_UP.match(run.reason):
        reason = reason.replace("perform failed", "failed", 1)  # the step of Django's tasks
    if isinstance(run, RunRow) and run.stage == "retrying":
        reason, waits = run.error, []
    if run.stage == "waiting" and reason:  # it needs more than a free worker
        waits = []
    parts = [
        run.stage if has_stage else "",
        reason,
        "a cancel was requested" if run.is_canceling else "",
        f"waits for {', '.join(waits)}" if waits and run.status in ("queued", "running") else "",
    ]
    return "; ".join(filter(None, parts))


def _describe_wait(wait: str, *, is_task: bool) -> str:
    """Reword a wait for a permit. Its stored text stays as it is, because programs may compare it."""
    if (match := _PLACE.match(wait)) is None:
        return wait
    awaited = "room in its worker" if match["where"] == "its worker" else match["where"]
    return awaited if is_task else f"{awaited} ({match['step']})"
