"""Checks that a cancel or a deadline interrupts ``run()``, if it is acknowledged or passes before ``run()`` ends.

``same_story.py`` checks how the workflow reacts to the interruption, by comparing the run with the reference model.
"""

import itertools
import math

from simulator.laws.judge import Violation
from simulator.laws.model import is_about_canceled_child
from simulator.laws.queues import hand_out_seconds

LAW = "cancel"
ANSWER_SECONDS = 1.0
"""Without faults, a worker learns within this time that a commit is stored."""


def check(judge):
    for request in judge.requests:
        if request.action == "cancel" and request.has_succeeded:
            histories = judge.store_history.histories_of(request.run, request.began, request.ended)
            writes = [write for history in histories for write in history.writes if write.at <= request.ended]
            if not any(write.record.cancel or write.record.ended for write in writes):
                yield Violation(LAW, "an acknowledged cancel is stored", f"{request} has left nothing in the store")
    for history in judge.store_history.histories:
        requested_at = next((write.at for write in history.writes if write.record.cancel), math.inf)
        yield from _check_cancel_has_cause(judge, history, requested_at)
        yield from _check_cancel_overrides_bug(judge, history)
        yield from _check_early_return(judge, history, requested_at)
        if judge.is_task(history):
            yield from _check_task_is_interrupted(judge, history, requested_at)
        record = next((write.record for write in history.writes if write.status == "running"), None)
        is_late = record and (record.deadline or math.inf) <= max(record.started, record.admitted)
        if is_late and not (record.repairs or judge.is_task(history)):  # claims.py checks the attempts of a task
            yield Violation(LAW, "a deadline ends a run that has not begun", f"{history.name} has begun after it")
        yield from _check_run_is_interrupted(judge, history)
    for model in judge.matching_models():
        yield from _check_children_end_first(judge, model)


def _check_children_end_first(judge, model):
    """Check that the children that ``execute()`` has created end before a run undoes its work, fails or is canceled.

    A stuck child only has to have its cancel. The rows decide this, whatever the journal says about those children.
    """
    segment, end = model.segment, model.segment.entries.get("end")
    times = [judge.earliest_begin(model, operation) for operation in model.operations if operation.is_compensation]
    if end is not None and end.error and not judge.was_ended_without_code(segment):
        times.append(end.stored_at)
    for execution in model.executions if times else ():
        start, time = execution.start.entry, min(times)
        if start is None or start.value is not True or start.stored_at < segment.since:
            continue
        began = judge.earliest_begin(model, execution.start)
        for child in judge.store_history.histories_of(execution.start.target, began, start.stored_at):
            writes = [write for write in child.writes if write.at <= time]
            is_harmless = any(
                write.record.ended or (write.status == "stuck" and write.record.cancel) for write in writes
            )
            if child.since >= began and not is_harmless:
                text = f"{child.name} is still open when {segment.history.name} undoes its work or ends"
                yield Violation(LAW, "the child of an execute() ends first", text)


def _requested_at(judge, segment):
    """Return when the cancel was stored that applies to a segment of the journal.

    ``resume(deadline=)`` withdraws the cancel that the old deadline has caused, and the ``resume()`` of a parent the
    cancel of its ``execute()``. Neither withdraws one that was asked for.
    """
    history, since = segment.history, -math.inf
    for previous, write in itertools.pairwise(history.writes):
        has_new_deadline = previous.status == "failed" and write.record.deadline != previous.record.deadline
        if previous.record.is_cancel_by_parent and not write.record.cancel and write.at < segment.until:
            since = write.at
        if has_new_deadline and write.at < segment.until and not _may_have_been_asked_for(judge, history, write.at):
            since = write.at
    return next((write.at for write in history.writes if write.record.cancel and write.at >= since), math.inf)


def _may_have_been_asked_for(judge, history, until):
    """Return whether a request or the run's parent may have canceled the run by then."""
    return any(
        request.may_act(judge.stage, history.since, until)
        if request.action in ("cancel", "end")
        else request.options.get("how") == "cancel" and request.began <= until  # a message may arrive much later
        for request in judge.requests
        if request.run == history.name
    ) or any(time <= until for time, _ in judge.requests_of_parents(history, "cancel"))


def _acknowledged_at(judge, history, requested_at):
    """Return the earliest time at which the cancel was certainly known to be stored."""
    times = [
        request.ended
        for request in judge.requests
        if request.action == "cancel" and request.run == history.name and request.has_succeeded
    ]
    times += [
        entry.stored_at
        for segment in judge.journal_segments()
        for entry in segment.outcomes()
        if entry.name == f"{history.workflow} {history.id!r}.cancel"
        if entry.value or not is_about_canceled_child(entry)
    ]
    if not judge.stage.had_fault(requested_at, requested_at + ANSWER_SECONDS):
        times.append(requested_at + ANSWER_SECONDS)
    return min((time for time in times if time >= requested_at), default=math.inf)


def _check_cancel_has_cause(judge, history, requested_at):
    """Check that a stored cancel was caused by a request or by the run's deadline."""
    write = next((write for write in history.writes if write.at == requested_at), None)
    if write is None or _may_have_been_asked_for(judge, history, requested_at):
        return
    if write.record.is_cancel_by_parent and any(time <= requested_at for time in judge.canceled_executions(history)):
        return
    if (write.record.deadline or math.inf) > write.sent_at + judge.stage.clocks.spread(history.since, write.at):
        yield Violation(
            LAW, "only a request or a deadline cancels a run", f"{history.name} was canceled without either"
        )


def _check_cancel_overrides_bug(judge, history):
    """Check that a run with a pending cancel is canceled, even if its code has a bug.

    ``Bug`` is the simulator's unexpected exception, which normally makes a run stuck. If ``run()`` raises it after its
    last stored outcome while a cancel is pending, the run must not become stuck.
    """
    for previous_write, write in itertools.pairwise(history.writes):
        if all(one.process.version == write.process.version for one in history.writes if one.at <= write.at):
            has_run_code = previous_write.status == "running" or previous_write.record.epoch != write.record.epoch
            has_bug = write.status == "stuck" and "Bug" in write.record.reason
            if has_run_code and has_bug and previous_write.record.cancel == "requested":
                yield Violation(LAW, "a cancel ends a bug", f"{history.name} is stuck in spite of its cancel")


def _check_early_return(judge, history, requested_at):
    """Check that a run completes if ``run()`` returned before the cancel or the deadline.

    This holds even if the run moves to another worker during its clean-up.
    """
    segment = history.segments[0]
    first = next(
        (execution for execution in judge.witness.executions if execution.history is history and execution.how_ended),
        None,
    )
    if "cancel" in segment.entries and first and first.how_ended == "returns" and first.ended < segment.until:
        margin_seconds = min(requested_at - first.ended, (segment.record.deadline or math.inf) - first.wall_time)
        spread = judge.stage.clocks.spread(first.ended, segment.entries["cancel"].stored_at)
        is_in_time = margin_seconds > spread + 20 * (judge.story.commit_latency + judge.story.latency)
        if is_in_time and not judge.stage.had_fault(first.ended, segment.entries["cancel"].stored_at):
            yield Violation(LAW, "a run that has returned in time completes", f"{history.name} was canceled afterwards")


def _check_task_is_interrupted(judge, history, requested_at):
    """Check that a stored cancel interrupts a task's running attempt, in whichever worker that is."""
    stage, due_at = judge.stage, requested_at + hand_out_seconds(judge.story)
    for attempt in judge.witness.attempts:
        has_gone_on = attempt.began <= requested_at and min(attempt.until, attempt.interrupted_at) > due_at
        is_overdue = attempt.history is history and has_gone_on and attempt.has_session(due_at)
        # The process that stores a cancel tells the executor. If that hint is lost, the executor reads the row later.
        writers = [write.process for write in history.writes if write.at == requested_at]
        if is_overdue and not any(stage.had_fault(requested_at, due_at, one) for one in (attempt.process, *writers)):
            yield Violation(LAW, "a cancel reaches the executor", f"the {attempt} has gone on after its cancel")


def _check_run_is_interrupted(judge, history):
    """Check that ``run()`` was interrupted, unless it ended before its deadline and before any acknowledged cancel."""
    for segment in history.segments:
        if "cancel" in segment.entries and segment.has_restarted:
            return  # run() has caught the cancel, and restarted the run
        end = segment.entries.get("end")
        if end is None or "cancel" in segment.entries or judge.was_ended_without_code(segment):
            continue
        ended_executions = [
            execution
            for execution in judge.witness.executions
            if execution.history is history
            and execution.how_ended in ("returns", "raises")
            and segment.since <= execution.ended <= end.stored_at
        ]
        if not ended_executions:  # only a replay reached the end of run(), and judge.witness does not record that
            continue
        first = min(ended_executions, key=lambda execution: execution.ended)
        # If run() raised, the cancel or deadline must precede the last stored outcome, not just run()'s end. A cancel
        # after that outcome finds no await to interrupt, so the run may fail instead of being canceled.
        has_returned, deadline = first.how_ended == "returns", segment.record.deadline or math.inf
        past_outcomes = [entry for entry in segment.outcomes() if entry.stored_at <= first.ended]
        ended_at = first.ended if has_returned else max((entry.stored_at for entry in past_outcomes), default=0.0)
        wall_time = first.wall_time if has_returned else max((entry.ended for entry in past_outcomes), default=0.0)
        if _acknowledged_at(judge, history, _requested_at(judge, segment)) < ended_at:
            text = (
                f"{history.name} has {end.write.status}, "
                f"although its cancel was acknowledged before run() {first.how_ended}"
            )
            yield Violation(LAW, "a cancel reaches the code", text)
        elif (seconds_late := wall_time - deadline) > _clock_tolerance(judge, history, end.stored_at, has_returned):
            text = (
                f"{history.name} has {end.write.status}, "
                f"although run() {first.how_ended} {seconds_late:.3f} s after its deadline"
            )
            yield Violation(LAW, "a deadline reaches the code", text)


def _clock_tolerance(judge, history, end, is_one_clock):
    """Return by how much two readings of the time in a run may disagree. One clock does so only if it is set."""
    clocks = judge.stage.clocks
    return clocks.spread(history.since, end) if clocks.had_jump(history.since, end) or not is_one_clock else 1e-3
