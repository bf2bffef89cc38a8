"""Checks the laws *alone* and *policy* for each attempt and the next one at the same step."""

import collections
import itertools
import math

from simulator.laws import keeping
from simulator.laws.judge import Violation

COUNTED_ENDINGS = ("fail", "give up")
JITTER = 0.2


def check(judge):
    attempts_by_step = collections.defaultdict(list)
    for attempt in judge.witness.attempts:
        if keeping.is_rightful(judge, attempt):
            attempts_by_step[attempt.step_id].append(attempt)
    for attempts in attempts_by_step.values():
        for first, second in itertools.combinations(attempts, 2):
            # Quorate cannot end code that ignores its interruption.
            is_overlap = second.began < min(first.until, first.interrupted_at)
            if is_overlap and not keeping.may_be_discarded(judge, first, second.began):
                yield Violation("alone", "attempts of a step do not overlap", f"the {second} runs beside the {first}")
        for first, second in itertools.pairwise(attempts):
            if first.how_ended in COUNTED_ENDINGS:
                yield from _check_policy(judge, first, second)


def usual_pause(options, number):
    """Return the pause after the failure of the attempt with this number, without its jitter."""
    pause, pause_max = (0.3, 2.0) if "attempts" in options else (1.0, 60.0)
    return min(pause * 2 ** (number - 1), pause_max)


def _check_policy(judge, first, second):
    has_fresh_attempts = first.history.statuses(first.began, second.began) & {"stuck", "failed"}
    if has_fresh_attempts or judge.may_have_lost_result(first, second.began):
        return
    options = judge.program.steps[first.step]
    is_compensation = options.get("how") == "step"
    is_last = first.number >= options.get("attempts", 10) and not is_compensation
    if is_last and options.get("on_exhausted") == "stuck" and _has_moved_with_failure(judge, first, second):
        return
    if is_last or second.number <= first.number:
        text = f"the {second} has the number {second.number}, and follows the failure of number {first.number}"
        yield Violation("policy", "counted attempts do not exceed the policy", text)
    shortest = usual_pause(options, first.number) * (1 - JITTER)
    if second.began - first.ended < shortest - judge.stage.clocks.spread(first.began, second.began):
        text = f"the {second} has begun {second.began - first.ended:.3f} s after a failure"
        yield Violation("policy", "no attempt begins before its pause has passed", text)


def _has_moved_with_failure(judge, first, second):
    """Return whether the failure of ``first`` was stored, and its run got a new owner before ``second``.

    "A stuck run is tried again when its slot gets a new owner" (docs/reference/workflows.md). So a run that is already
    moving stores only the failure of its last attempt, and not that it is stuck.
    """
    if judge.is_task(first.history):
        return False
    stored_at = judge.store_history.token_stored_at.get(first.token, math.inf)
    return len({write.process for write in first.history.writes if stored_at <= write.at <= second.began}) > 1
