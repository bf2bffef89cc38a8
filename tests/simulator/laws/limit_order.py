"""Checks *order* for work that waits for a permit: steps with ``limit=`` or ``concurrency=``, and tasks with a limit.

As in ``queues.py``, the law holds only while it is calm, and not for work that gets its permit at about the same time.
"""

from typing import NamedTuple

from simulator.laws import blame, permits, queues
from simulator.laws.judge import Violation


class Wait(NamedTuple):
    """The wait of a first attempt, which has certainly begun at ``since``. ``due`` is its position in its group."""

    attempt: object
    since: float
    due: float


def check(judge):
    # A transaction keeps its permit while it waits for the database, so its beginning says little about the grant.
    attempts = [one for one in judge.witness.attempts if one.transaction is None and _place_of(judge, one) is not None]
    if len(attempts) < 2:
        return
    executions = queues.find_stays(judge, "executing")
    waits = {wait.attempt: wait for wait in _find_waits(judge, attempts)}
    for wait in waits.values():
        passing = [one for one in attempts if _has_passed(judge, one, wait, executions)]
        yield from _check_order(judge, wait, passing, waits)


def _place_of(judge, attempt):
    """Return what an attempt has waited for, or None. A step that needs two permits competes only with itself."""
    has_concurrency = "concurrency" in judge.program.steps[attempt.step]
    if _is_task(judge, attempt):
        return "pool" if judge.uses_pool(attempt) and not has_concurrency else None
    return (attempt.step, attempt.process) if has_concurrency else "pool" if judge.uses_pool(attempt) else None


def _is_task(judge, attempt):
    return attempt.step in judge.story.workflows


def _record_of(attempt):
    return attempt.history.last.record


def _find_waits(judge, attempts):
    first_attempts = {}
    for attempt in judge.witness.attempts:
        first_attempts.setdefault((attempt.history, attempt.step, attempt.at), attempt)
    for attempt in attempts:
        segment = attempt.history.segment_at(attempt.began)
        is_first = first_attempts[attempt.history, attempt.step, attempt.at] is attempt and attempt.number == 1
        if not is_first or segment.repair is not None or (model := judge.model(segment)) is None:
            continue
        for operation in model.operations:
            if operation.kind == "step" and (operation.name, operation.arguments[0]) == (attempt.step, attempt.at):
                writes = [write for write in segment.writes if write.at <= attempt.began]
                runs_since = [write.at for write in writes if write.status == "running"]
                if runs_since and not any(write.status == "stuck" for write in writes):
                    due = queues.first_due(attempt.history) if _is_task(judge, attempt) else operation.since
                    yield Wait(attempt, max(judge.earliest_begin(model, operation), runs_since[0]), due)
                break


def _has_passed(judge, other, wait, executions):
    """Return whether another attempt has got a permit that the waiting one could have used."""
    attempt, seconds = wait.attempt, queues.hand_out_seconds(judge.story)
    begin, end = other.began - 2 * seconds, other.began + seconds
    if not (wait.since < begin and end < attempt.began and _place_of(judge, other) == _place_of(judge, attempt)):
        return False
    if _is_suspect(attempt) or _is_suspect(other) or not _is_calm(judge, (attempt, other), begin, end):
        return False
    group = _record_of(attempt).group
    if judge.uses_pool(attempt) and "per_group" in judge.story.pool and _record_of(other).group != group:
        holders = [one for one in permits.holders_of_pool(judge) if one.since <= end and one.until >= begin]
        if sum(one.group == group for one in holders) >= judge.story.pool["per_group"]:
            return False
    return not _is_task(judge, attempt) or all(
        queues.has_room(judge, worker, attempt.step, queues.tasks_in(judge, worker.name, executions, begin, end))
        for worker in judge.stage.workers
        if worker.ready_at < end and begin < worker.died_at
    )


def _is_suspect(attempt):
    """Return whether an attempt has waited among the suspects, where it keeps the permit that it has."""
    writes = [write for write in attempt.history.writes if write.at <= attempt.began]
    return attempt.step in writes[-1].suspects


def _is_calm(judge, attempts, begin, end):
    """Return whether nothing has disturbed the way of these attempts to their permits."""
    faults = blame.faults_between(judge.stage, begin, end)
    is_disturbed = any(_may_delay(judge, fault, attempt, begin, end) for fault in faults for attempt in attempts)
    is_moving = judge.stage.had_change_of_workers(begin, end)
    return not (is_disturbed or is_moving or queues.is_paused(judge, attempts[0].step, begin, end))


def _may_delay(judge, fault, attempt, begin, end):
    """Return whether a fault has hit an attempt's worker or owner, or the way to its permit."""
    stage = judge.stage
    if fault.process in (None, attempt.process):
        return True
    if not _is_task(judge, attempt) and blame.has_hit_owner(stage, fault, attempt.history, end):
        return True
    servers = stage.placement.owners_of_slot(("limit:pool", 0), fault.since, end) if judge.uses_pool(attempt) else ()
    return fault.process.name in servers


def _has_inherited_place(judge, other, due):
    """Return whether a task may have used a place that its worker has asked for on behalf of a row older than ``due``.

    If another worker takes that row, the next run of the same task, priority and group gets its place at the limit.
    """

    def lane_of(attempt):
        return attempt.step, _record_of(attempt).priority, _record_of(attempt).group

    return _is_task(judge, other) and any(
        one.process is not other.process and one.began < other.began and queues.first_due(one.history) <= due
        for one in judge.witness.attempts
        if lane_of(one) == lane_of(other)
    )


def _check_order(judge, wait, passing, waits):
    attempt, first, turns = wait.attempt, _record_of(wait.attempt), {}
    subject = "tasks with a limit" if _is_task(judge, attempt) else "steps"
    for other in passing:
        text, second = f"the {other} has overtaken the {attempt}", _record_of(other)
        spread = judge.stage.clocks.spread(min(attempt.history.since, other.history.since), other.began)
        if first.priority > second.priority:
            yield Violation("order", f"{subject} with higher priorities go first", text)
        elif first.priority < second.priority:
            continue
        elif first.group != second.group:
            turns.setdefault(second.group, []).append(other)
        elif other in waits and wait.due < waits[other].due - spread:
            is_excused = other.step != attempt.step and _has_inherited_place(judge, other, wait.due + spread)
            if not is_excused:
                yield Violation("order", f"within a group, {subject} that were due first go first", text)
    seconds = queues.hand_out_seconds(judge.story)
    own_turns = [one.began for one in judge.witness.attempts if _record_of(one).group == first.group]
    for group, others in turns.items():
        for one, third in zip(others, others[2:], strict=False):
            begin, end = one.began - seconds, third.began + seconds
            if _is_calm(judge, (attempt, one, third), begin, end) and not any(begin < at < end for at in own_turns):
                text = f"the group {group!r} has had three turns, and that of the {attempt} none"
                yield Violation("order", f"the groups of {subject} take turns", text)
