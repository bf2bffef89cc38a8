"""What happens to the row of a task. Each function returns the new row, does no I/O, and gets the time as an argument.

The one change that is not here is the claim, which a store makes.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from quorate.app.common.durations import FOREVER_SECONDS
from quorate.app.core.records.runs import Error, JournalEntry, Repair
from quorate.app.core.records.slots import Retentions
from quorate.app.tasks.row import CancelCause, PastAttempt, State, TaskRow
from quorate.errors import InvalidArgument, RunEnded

__all__ = [
    "cancel", "end", "end_attempt", "follow_time", "give_back", "lose", "resume", "retry_stuck", "terminate",
    "with_deadline",
]  # fmt: skip

REPAIRS_KEPT_MAX: Final = 20
HISTORY_MAX: Final = 1000
SPARE_SECONDS: Final = 10.0
"""Even a store that runs short keeps a run with a random id for this long, so that its caller can read the result."""
PARENT_RETRY_SECONDS: Final = 2.0
"""If the worker that has ended a row does not reach its parents within this time, the upkeep does."""


def with_deadline(row: TaskRow, now: float) -> TaskRow:
    """Return a row with the cancel of its deadline if that has passed. The upkeep may not have stored it yet."""
    is_overdue = row.deadline is not None and row.deadline <= now and not row.cancel
    return replace(row, cancel="deadline") if is_overdue else row


def end_attempt(
    row: TaskRow, entry: JournalEntry, fault: tuple[str, str] | None, now: float, retentions: Retentions
) -> TaskRow:
    """Store what an attempt has left: an outcome, the time of a retry, or the reason and line of a ``fault``."""
    row = with_deadline(row, now)
    if entry.value and fault is None and (not row.cancel or entry.mark is not None):
        return end(row, "completed", now, retentions, entry=entry)  # a committed transaction wins over a cancel
    if row.cancel and not _may_have_committed(entry):
        return _end_canceled(replace(row, entry=entry), now, retentions)
    if fault is not None:
        row = replace(row, stuck_at=now, stuck_in=0 if row.claim is None else row.claim.joined)
        return replace(row, state="stuck", claim=None, entry=entry, reason=fault[0], line=fault[1])
    if entry.ended is not None and (error := entry.error) is not None:
        error = replace(error, position=1) if error.kind == "StepFailed" else error
        return end(row, "failed", now, retentions, entry=entry, error=error, reason=error.message, line=entry.line)
    if entry.until is None:
        return replace(row, state="waiting", claim=None, entry=entry)
    state: State = "waiting" if entry.until <= now else "retrying"
    return replace(row, state=state, claim=None, entry=entry, due=entry.until)


def give_back(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    """Let an executing row wait at its old position, because its attempt has not begun or was stopped."""
    row = with_deadline(row, now)
    if row.cancel and not _may_have_committed(row.entry):
        return _end_canceled(row, now, retentions)
    return replace(row, state="waiting", claim=None)


def lose(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    """Like :func:`give_back`, for an attempt whose worker is gone. The task may be what has killed that worker."""
    return give_back(replace(_with_lost_attempt(row), lost_at=now), now, retentions)


def cancel(row: TaskRow, cause: CancelCause, now: float, retentions: Retentions) -> TaskRow:
    """End a row as canceled. One that is executing or stuck keeps the request for later."""
    if row.ended is not None:
        return row
    if row.cancel:  # a parent's resume() or a new deadline must not withdraw the cancel of a caller
        return replace(row, cancel=cause) if cause == "request" != row.cancel else row
    row = replace(row, cancel=cause, remind_at=None)
    if row.state in ("executing", "stuck"):
        return row
    if _may_have_committed(row.entry):
        return replace(row, state="waiting")  # an attempt that runs no code asks the database
    return _end_canceled(row, now, retentions)


def follow_time(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    """Apply the deadline, or the end of a delay, to an open row whose ``wake_at`` has come."""
    if row.deadline is not None and row.deadline <= now and not row.cancel:
        return cancel(row, "deadline", now, retentions)
    if row.state in ("delayed", "retrying") and row.due <= now:
        return replace(row, state="waiting", remind_at=None)
    return replace(row, remind_at=None)


def terminate(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    """End an open row as canceled at once, without waiting for its attempt. Raises RunEnded."""
    if row.ended is not None:
        raise _ended(row)
    error = Error("Canceled", f"{_name(row)} was ended by an operator")
    return end(_with_lost_attempt(row), "canceled", now, retentions, error=error, reason=error.message, line="")


def retry_stuck(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    """Let a stuck row wait again, because the code may have changed."""
    return give_back(replace(row, reason="", line=""), now, retentions)


def resume(
    row: TaskRow, from_step: int | None, deadline: float | None, now: float, retentions: Retentions,
    *, is_by_parent: bool = False,
) -> TaskRow:  # fmt: skip
    """Give a stuck or failed row new attempts. ``deadline`` counts from now. Raises InvalidArgument or RunEnded."""
    is_withdrawn = is_by_parent and row.state == "canceled" and row.cancel == "parent"
    if row.state not in ("stuck", "failed") and not is_withdrawn:
        if row.ended is not None:
            raise _ended(row)
        raise InvalidArgument(f"{_name(row)} is {row.status}: only a run that is stuck or has failed can be resumed")
    _check_resume(row, from_step, deadline, now)
    repairs = (*row.repairs[1 - REPAIRS_KEPT_MAX :], Repair(now, row.status, from_step, 1))
    is_past_deadline = row.deadline is not None and row.deadline <= now
    if deadline is not None and not (row.state == "stuck" and is_past_deadline):
        row = replace(row, deadline=now + deadline)
    if row.state == "stuck":
        if from_step is not None:  # the operator lets it take effect again, even if a transaction has committed
            row = replace(row, entry=None, generation=row.generation + 1)
        return retry_stuck(replace(row, repairs=repairs), now, retentions)
    entry = None
    if from_step is None and row.entry is not None:
        entry = replace(row.entry, attempts=0, prevented=0, error=None, value=b"", ended=None, until=None)
    is_delayed = is_withdrawn and row.entry is None and row.due > now  # it was canceled before its after= had passed
    return replace(
        row, state="delayed" if is_delayed else "waiting", due=row.due if is_delayed else now, entry=entry,
        generation=row.generation + (from_step is not None), cancel="", repairs=repairs, reason="", line="", error=None,
        ended=None, erase_at=None, spare_at=None, remind_at=None,
    )  # fmt: skip


def _check_resume(row: TaskRow, from_step: int | None, deadline: float | None, now: float) -> None:
    if from_step not in (None, 1):
        raise InvalidArgument(f"invalid from_step={from_step}: {_name(row)} is a task, which has only step 1")
    if row.state != "failed":
        return
    if from_step is None and row.error is not None and row.error.kind != "StepFailed":
        raise InvalidArgument(
            f"{_name(row)} has failed with {row.error.message}, which is its outcome: pass from_step=1 to run it again"
        )
    if deadline is None and row.deadline is not None and row.deadline <= now:
        raise InvalidArgument(f"the deadline of {_name(row)} has passed: give it a new one with deadline=")


def _with_lost_attempt(row: TaskRow) -> TaskRow:
    if row.history is None or row.claim is None:
        return row
    return replace(row, history=(*row.history[1 - HISTORY_MAX :], PastAttempt(row.claim.worker, row.claim.at)))


def _may_have_committed(entry: JournalEntry | None) -> bool:
    """Return whether an attempt has begun an SQL transaction whose outcome is not known."""
    return entry is not None and entry.mark is not None and entry.ended is None


def _end_canceled(row: TaskRow, now: float, retentions: Retentions) -> TaskRow:
    cause = " because its deadline has passed" if row.cancel == "deadline" else ""
    error = Error("Canceled", f"{_name(row)} was canceled{cause}")
    return end(row, "canceled", now, retentions, error=error, reason=error.message, line="")


def end(row: TaskRow, state: State, now: float, retentions: Retentions, **fields: Any) -> TaskRow:
    """End a row with a state and further ``fields``, and set the times of its erasure."""
    seconds, spare_seconds = retentions.retention, retentions.min_retention
    if state == "failed":
        seconds, spare_seconds = retentions.failed_retention, None
    elif state == "canceled" and row.cancel == "parent":  # the parent's resume() may continue it
        seconds, spare_seconds = max(seconds, retentions.failed_retention), None
    elif spare_seconds is None and row.has_random_id:
        spare_seconds = SPARE_SECONDS
    return replace(
        row, state=state, claim=None, ended=now, erase_at=None if seconds >= FOREVER_SECONDS else now + seconds,
        spare_at=None if spare_seconds is None or spare_seconds >= seconds else now + spare_seconds,
        remind_at=now + PARENT_RETRY_SECONDS if row.parents else None, **fields,
    )  # fmt: skip


def _name(row: TaskRow) -> str:
    return f"{row.task} {row.id!r}"


def _ended(row: TaskRow) -> RunEnded:
    return RunEnded(f"{_name(row)} has ended as {row.status}: start a new run")
