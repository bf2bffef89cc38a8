"""Shows the row of a task as a run of one step, for callers, parents and operators. This module does no I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from quorate.app.core.records.runs import END, INPUT, VERSION, AttemptToken, JournalEntry, RunRecord, Stage
from quorate.app.tasks.row import State, TaskRow
from quorate.app.workflows.journal.records import Journal, WorkflowStatus

__all__ = ["attempts_of", "journal_of", "may_attempt_again", "outcome_of", "record_of", "status_of"]

REASON_LENGTH_MAX: Final = 500
_STAGES: Final[dict[State, Stage]] = {
    "delayed": "delayed", "waiting": "waiting", "executing": "executing", "retrying": "retrying",
}  # fmt: skip


def record_of(row: TaskRow, limit: str = "") -> RunRecord:
    """Return the record that a workflow's run would have. ``limit`` is the name of the task's limit, if it has one."""
    is_delayed, waits = row.state == "delayed", _waits_of(row, limit)
    return RunRecord(
        row.incarnation, is_waiting=is_delayed or bool(waits), ended=row.ended, version=VERSION,
        status="running" if is_delayed else row.status, started=row.enqueued, digest=b"", epoch=0, headers=row.headers,
        steps=int(_has_step_ended(row)), cancel=row.cancel and ("requested" if row.ended is None else "raised"),
        parents=len(row.parents), timer=row.due if row.state == "retrying" else None, waits=waits,
        reason=row.reason[:REASON_LENGTH_MAX] if row.ended else row.reason, line=row.line, stuck_at=row.stuck_at,
        generation=row.generation, repairs=row.repairs, group=row.group, priority=row.priority, deadline=row.deadline,
        begins=row.due if is_delayed else None, is_queued=is_delayed, is_cancel_by_deadline=row.cancel == "deadline",
        is_cancel_by_parent=row.cancel == "parent" and row.state != "completed", creator=row.creator,
        stage=_STAGES.get(row.state), due=row.due, enqueued=row.enqueued, row=row.source, origin=row.origin,
    )  # fmt: skip


def status_of(row: TaskRow, limit: str = "") -> WorkflowStatus:
    """Return the status that callers see."""
    return WorkflowStatus.of(row.task, row.id, record_of(row, limit))


def outcome_of(row: TaskRow) -> JournalEntry:
    """Return the last entry of an ended run, as its parents receive it.

    Parents compare its time with ``enqueued`` to recognize the run, and those two may come from different clocks.
    """
    assert row.ended is not None, "the run has ended"
    ended = max(row.ended, row.enqueued)
    value = row.entry.value if row.entry is not None and row.error is None else b""
    return JournalEntry("end", END, ended, ended=ended, value=value, error=row.error)


def journal_of(row: TaskRow, step_key: str = "", limit: str = "") -> Journal:
    """Return a row as an exported run. ``step_key`` is ``Program.task_key``, which follows from the row by default."""
    entries = {INPUT: JournalEntry("input", INPUT, row.enqueued, value=row.input)}
    if row.entry is not None:
        entries[step_key or _step_key(row)] = replace(row.entry, position=int(_has_step_ended(row)))
    if row.ended is not None:
        entries[END] = outcome_of(row)
    return Journal(row.task, row.id, record_of(row, limit), entries)


def attempts_of(row: TaskRow, step_key: str = "") -> dict[str, JournalEntry]:
    """Return the entry of the attempt that is under way, if there is one, under the key of the step."""
    if (claim := row.claim) is None:
        return {}
    entry = row.entry or JournalEntry("step", row.task, claim.at, generation=row.generation)
    runner = AttemptToken(claim.worker, 0, "", claim.process)
    return {step_key or _step_key(row): replace(entry, started=claim.at, until=None, runner=runner)}


def may_attempt_again(row: TaskRow) -> bool:
    """Return whether the task's function may run again under its present step id, if only after a ``resume()``."""
    if row.is_erased or row.state == "completed" or (row.state == "canceled" and row.cancel != "parent"):
        return False
    return row.error is None or row.error.kind != "declared"


def _step_key(row: TaskRow) -> str:
    return f"{row.task if row.entry is None else row.entry.name}#1"


def _has_step_ended(row: TaskRow) -> bool:
    return row.entry is not None and row.entry.ended is not None


def _waits_of(row: TaskRow, limit: str) -> tuple[JournalEntry, ...]:
    if row.state == "retrying" and row.entry is not None:
        return (row.entry.summary(),)
    if row.state != "waiting":
        return ()
    awaited = f"a place in the limit {limit}" if limit else "a free worker"
    failures = () if row.entry is None else row.entry.failures[-1:]  # operators select tasks by their last error
    return (JournalEntry("sleep", f"{row.task}: {awaited}", row.due, failures=failures),)
