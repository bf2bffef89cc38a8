"""The options of ``start``, and the time until a run is admitted. The caller makes each function one transaction.

::

    start ──▶ queued for after= ──▶ queued for its limit ──▶ running ──▶ ended ──▶ resume(): queued for its limit

A queued run is a waiting run without a timer, so nothing loads its code. ``limits/server.py`` has the messages.
"""

from __future__ import annotations

from typing import Any, Final

from quorate.app.core.entropy import random_id
from quorate.app.core.records.runs import Error
from quorate.app.limits.limit import Limit
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.journal.stored import DEADLINE, START, StoredRun
from quorate.app.workflows.replay.program import Program
from quorate.errors import ConfigError

__all__ = [
    "REMINDERS", "admit", "apply_options", "cancel_queued", "check_limits", "end_delay", "queue_again",
    "require_finalized",
]  # fmt: skip

REMINDERS: Final = (START.decode(), DEADLINE.decode())


def check_limits(program: Program) -> None:
    """Raise ConfigError if a workflow or one of its steps cannot use its limit."""
    limit = program.limit
    if limit is not None and not isinstance(limit, Limit):
        raise ConfigError(f"invalid limit={limit!r}: pass the result of app.limit(NAME, concurrency=...)")
    for one in filter(None, (limit, *program.step_limits.values())):
        if one.definition.app.extensions is not program.extensions:
            raise ConfigError(
                f"{program.name} uses the limit {one.name} of another app, {one.definition.app.name}: declare it with "
                "limit() of its own app"
            )
    for step, one in program.step_limits.items():
        if one is limit and (one.bounds.concurrency or one.bounds.per_group):
            raise ConfigError(
                f"{program.name} and its step {step}() share the limit {one.name}, so the runs would hold the places "
                "that their steps wait for: declare two limits"
            )


async def require_finalized(stored: StoredRun, program: Program) -> None:
    """Raise Unsupported while a worker could run that would ignore the options or the limit of a new run."""
    feature = f"the limit of {program.name}" if program.limit else "a start with group=, priority=, after= or deadline="
    await stored.state.key.slot.storage.formats.require_finalized(feature)


async def apply_options(stored: StoredRun, program: Program, options: StartOptions) -> None:
    """Complete the record of a new run. It is queued afterwards if it may not begin yet."""
    now = stored.record.started
    deadline = None if options.deadline is None else now + options.deadline
    await stored.save(group=options.group, priority=options.priority or 0, deadline=deadline)
    if deadline is not None:
        await stored.state.set_reminder(DEADLINE, deadline)
    if options.after or _is_late(stored, now):
        await stored.save(is_queued=True, is_waiting=True, begins=now + options.after)
        await stored.state.set_reminder(START, now + options.after)
    elif program.limit is not None:
        await _enqueue(stored, program, now)


def _is_late(stored: StoredRun, now: float) -> bool:
    """Return whether the deadline has passed. Such a run stays queued until the deadline's reminder cancels it."""
    return stored.record.deadline is not None and stored.record.deadline <= now


async def _enqueue(stored: StoredRun, program: Program, since: float) -> None:
    assert program.limit is not None, "the workflow has a limit"
    await stored.save(is_queued=True, is_waiting=True, limit=program.limit.name, token=random_id(4), queued_at=since)
    await stored.tell_limit("enqueue", stored.record.group, stored.record.priority, since)


async def end_delay(stored: StoredRun, program: Program, now: float) -> dict[str, Any] | None:
    """Go on after the time of ``after=``. Returns the changes of the record if the run begins now."""
    if not stored.record.is_queued or stored.record.limit or _is_late(stored, now):
        return None
    if program.limit is None:
        return {"is_queued": False, "admitted": now}
    await _enqueue(stored, program, stored.record.begins or now)
    return None


async def admit(stored: StoredRun, program: Program, must_confirm: bool, now: float) -> dict[str, Any] | None:
    """Take the place in a limit. Returns the changes of the record, or None if the run stays queued."""
    record = stored.record
    if _is_late(stored, now):
        return None
    if program.limit is not None and program.limit.name != record.limit:
        await stored.tell_limit("leave")
        await _enqueue(stored, program, record.queued_at)
        return None
    if must_confirm:
        await stored.tell_limit("confirm")
    # The code of a run that was resumed has seen the time of its first admission, or of its start.
    return {"is_queued": False} if record.repairs else {"is_queued": False, "admitted": now}


async def queue_again(stored: StoredRun, program: Program, now: float) -> None:
    """Give a failed run that is being resumed its deadline again, and queue it if the workflow has a limit."""
    if stored.record.deadline is not None:
        await stored.state.set_reminder(DEADLINE, stored.record.deadline)
    if program.limit is not None:
        await _enqueue(stored, program, now)
    elif _is_late(stored, now) and not stored.record.cancel:
        await stored.save(cancel="requested")  # its steps would race with the reminder


async def cancel_queued(stored: StoredRun, *, is_late: bool) -> None:
    """End a queued run without running its code."""
    reason = " because its deadline has passed" * is_late
    await stored.end(b"", Error("Canceled", f"{stored.state.key.shown} was canceled{reason}"), cancel="raised")
