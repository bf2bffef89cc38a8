"""Checks the claims and the ends in the rows of tasks, for *alone*, *cancel*, *time* and *truth*."""

import itertools
import math

from simulator.laws import keeping
from simulator.laws.judge import Violation
from simulator.laws.queues import hand_out_seconds


def check(judge):
    for history in judge.store_history.histories:
        if judge.is_task(history):
            attempts = [attempt for attempt in judge.witness.attempts if attempt.history is history]
            for attempt in attempts:
                yield from _check_beginning(judge, attempt)
            for before, write in itertools.pairwise(history.writes):
                yield from _check_fence(history, before, write, attempts)
                if write.record.ended is not None and before.record.ended is None:
                    yield from _check_end(judge, history, before, write, attempts)


def _check_beginning(judge, attempt):
    stage, history = judge.stage, attempt.history
    began = (attempt.transaction or attempt).began
    claims = [write for write in history.writes if write.at <= began and write.executor == attempt.process.name]
    if not claims:
        yield Violation("alone", "an attempt has a claim", f"the {attempt} has begun without one")
        return
    claim, now = claims[-1], attempt.wall_time - (attempt.began - began)
    if not keeping.is_rightful(judge, attempt):
        return
    spread = stage.clocks.spread(history.since, began)
    if now < (history.writes[0].record.begins or 0.0) - spread:
        yield Violation("time", "after= does not end early", f"the {attempt} has begun before its time")
    is_late = now > (claim.record.deadline or math.inf) + spread + hand_out_seconds(judge.story)
    if is_late and not stage.had_fault(claim.at, began, attempt.process):
        yield Violation("cancel", "a deadline ends a run that has not begun", f"the {attempt} has begun after it")


def _check_fence(history, before, write, attempts):
    """Check that the result or the failure of an attempt is stored only while its worker has the claim."""
    for attempt in attempts:
        is_new = attempt.token in write.tokens and attempt.token not in before.tokens
        # The mark of a committed transaction gives its result to whichever worker asks next.
        if is_new and attempt.transaction is None and before.executor != attempt.process.name:
            text = f"the outcome of the {attempt} is stored, although {before.executor or 'nobody'} has the claim"
            yield Violation("alone", "an outcome needs its claim", text)
    if before.stage == write.stage == "executing" and before.executor != write.executor:
        yield Violation("alone", "a row has one claim", f"{write.executor} has taken {history.name} while it executes")


def _check_end(judge, history, before, write, attempts):
    if write.status == "canceled":
        is_ended = any(
            one.action == "end" and one.run == history.name and one.began <= write.at for one in judge.requests
        )
        if not (write.record.cancel or is_ended):
            yield Violation("cancel", "only a request or a deadline cancels a run", f"{history.name} has neither")
    elif not any(attempt.transaction and attempt.transaction.committed_at <= write.at for attempt in attempts):
        if before.record.cancel:
            text = f"{history.name} has {write.status} after its cancel was stored"
            yield Violation("cancel", "a cancel reaches the code", text)
        last = next((one for one in reversed(attempts) if one.token in write.tokens and one.ended <= write.at), None)
        deadline = (write.record.deadline or math.inf) + judge.stage.clocks.spread(history.since, write.at)
        if last is not None and last.wall_time + last.ended - last.began > deadline:
            text = f"{history.name} has {write.status}, although the {last} has ended after its deadline"
            yield Violation("cancel", "a deadline reaches the code", text)
