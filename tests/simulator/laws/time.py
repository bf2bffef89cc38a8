"""Checks that no timer, timeout or ``after=`` ends early, even if the run first spent time in a limit's queue."""

import itertools
import math

from quorate.errors import RequestTimeout
from simulator.laws import blame
from simulator.laws.attempts import JITTER, usual_pause
from simulator.laws.judge import Violation
from simulator.laws.queues import find_stays, hand_out_seconds
from simulator.recording.witness import RETRY_AFTER_SECONDS

LAW = "time"
ADMISSION_SECONDS = 0.5
"""When a limit admits a run, the worker reads the clock and then sends a commit.

Without faults, at most this much time passes in between.
"""
COMPARE_SECONDS = 4.0
"""Without faults, all workers know within this time that a clock was set."""


def check(judge):
    for model in judge.matching_models():
        for operation in model.operations:
            if operation.seconds is not None and operation.entry is not None and operation.entry.until is not None:
                yield from _check_wait(judge, model, operation)
    yield from _check_after_option(judge)
    yield from _check_retry_after(judge)
    yield from _check_pauses_of_tasks(judge)
    for name, _, wall_time in judge.witness.delivered_reminders:
        if wall_time < judge.witness.reminders[name] - 1e-3:
            yield Violation(LAW, "a reminder is not early", f"the reminder {name} has come before its time")
    for request in judge.requests:
        is_early = request.ended - request.began < (request.options.get("timeout") or math.inf) - 0.05
        had_no_faults = not judge.stage.had_fault(request.last_try, request.ended)
        if request.action == "result" and isinstance(request.error, RequestTimeout) and is_early and had_no_faults:
            yield Violation(LAW, "result() waits for its timeout", f"{request} has given up early")


def _check_wait(judge, model, operation):
    segment, entry = model.segment, operation.entry
    name, spread = segment.history.name, judge.stage.clocks.spread(segment.history.since, entry.stored_at)
    if entry.stored_at < segment.since:  # this outcome was checked with the earlier journal segment that stored it
        return
    if entry.ended < operation.since + operation.seconds - 1e-3 or entry.ended > entry.write.sent_at + spread:
        yield Violation(
            LAW,
            "a wait does not end early",
            f"{name}: {operation} has ended after {entry.ended - operation.since:.3f} s",
        )
    is_start_or_from_step = segment.repair is None or "from_step" in segment.repair
    if operation.position < (segment.repair["position"] - 1 if segment.repair else 0) or not is_start_or_from_step:
        return
    if segment.repair and entry.ended < segment.repair["at"] + operation.seconds - 1e-3:
        yield Violation(LAW, "a repaired wait gets its whole time", f"{name}: {operation} has ended early")
    for previous_write, admission in itertools.pairwise(segment.writes):
        if previous_write.status == "queued" != admission.status and admission.at < entry.stored_at:
            waited_seconds = entry.ended - admission.sent_at
            had_no_faults = not judge.stage.had_fault(admission.at - ADMISSION_SECONDS, admission.at)
            if had_no_faults and waited_seconds < operation.seconds - spread - ADMISSION_SECONDS:
                text = f"{name}: {operation} has ended {waited_seconds:.3f} s after the run's admission"
                yield Violation(LAW, "time in a queue does not count toward a later wait", text)


def _check_after_option(judge):
    for history in judge.store_history.histories:
        begins = [
            execution.began
            for execution in judge.witness.executions
            if execution.history is history and not execution.is_replay
        ]
        earliest = min(
            (time + (options.get("after") or 0.0) for time, options in judge.starts_of(history)), default=0.0
        )
        if not begins or history.id.endswith("daily"):
            continue
        if begins[0] < earliest - judge.stage.clocks.spread(history.since, begins[0]):
            yield Violation(LAW, "after= does not end early", f"{history.name} has begun before its time")


def _check_retry_after(judge):
    last_attempts = {}
    for attempt in judge.witness.attempts:
        before, last_attempts[attempt.step_id] = last_attempts.get(attempt.step_id), attempt
        if before is None or before.how_ended != "retry later" or judge.may_have_lost_result(before, attempt.began):
            continue
        spread = judge.stage.clocks.spread(before.began, attempt.began)
        is_early = attempt.began < before.ended + RETRY_AFTER_SECONDS - spread
        is_same_segment = attempt.history.segment_at(attempt.began) is attempt.history.segment_at(before.began)
        if is_early and is_same_segment:
            yield Violation(LAW, "RetryAfter does not end early", f"the {attempt} has begun too early")


def _check_pauses_of_tasks(judge):
    """Check delays and pauses by the true time. Clocks may differ by any amount, as long as none is set meanwhile."""
    stage, slack = judge.stage, 1.0 + hand_out_seconds(judge.story)
    for stay in (*find_stays(judge, "delayed"), *find_stays(judge, "retrying")):
        seconds = _longest_pause(judge, stay)
        begin, end = stay.since - COMPARE_SECONDS, min(stay.until, stay.since + max(seconds, 0.0) + slack)
        is_clock_set = any(begin <= at <= end + slack for at in stage.clocks_set_at)
        if is_clock_set or stage.had_change_of_workers(begin, end) or not blame.has_sound_keeper(stage, begin, end):
            continue
        if stay.until > end:
            text = f"{stay.history.name} was {stay.stage} for {stay.until - stay.since:.1f} s, not {seconds:.1f} s"
            yield Violation(LAW, "the pause of a task ends on time, whatever the clocks", text)
        attempt, later = (
            _attempt_before(judge, stay),
            [write for write in stay.history.writes if write.at >= stay.until],
        )
        has_asked = attempt is not None and attempt.how_ended == "retry later" and later and later[0].stage == "waiting"
        if has_asked and stay.until < attempt.ended + RETRY_AFTER_SECONDS - slack:
            text = f"{stay.history.name} has got a pause of {stay.until - attempt.ended:.1f} s"
            yield Violation(LAW, "a task gets the pause that it asks for, whatever the clocks", text)


def _attempt_before(judge, stay):
    """Return the attempt that has caused a pause, unless a fault has hit its worker."""
    attempts = [one for one in judge.witness.attempts if one.history is stay.history and one.began < stay.since]
    if attempts and not judge.stage.had_fault(attempts[-1].began - COMPARE_SECONDS, stay.since, attempts[-1].process):
        return attempts[-1] if attempts[-1].ended > stay.since - hand_out_seconds(judge.story) else None
    return None


def _longest_pause(judge, stay):
    """Return how long a delay or a pause may take. The times in a row are by the app's clock, which no worker has."""
    write = next(write for write in stay.history.writes if write.at == stay.since and write.stage == stay.stage)
    attempt = _attempt_before(judge, stay)
    if attempt is not None and attempt.how_ended == "retry later":
        return RETRY_AFTER_SECONDS
    if attempt is not None and attempt.how_ended == "fail":
        return usual_pause(judge.program.steps[attempt.step], attempt.number) * (1 + JITTER)
    is_started = any(one.run == stay.history.name and one.action in ("start", "execute") for one in judge.requests)
    if stay.stage == "delayed" and is_started and not write.record.is_unchecked:
        return write.record.due - write.record.started
    # The delay of ``enqueue`` and ``send`` counts by the clock of their caller (docs/guarantees.md).
    return write.record.due - write.sent_at + judge.stage.clocks.spread(stay.history.since, stay.since)
