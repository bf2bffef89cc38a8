"""Checks what happens while a worker has no session, and when it is back. ``keeping.py`` says what it has to keep.

The others wait for it as long as they must, and no longer. The worker begins nothing, and ends what it may not keep.
A further fault postpones these deadlines until it is calm, but does not lift them.
"""

import math

from simulator.laws import blame, keeping
from simulator.laws.judge import Violation
from simulator.laws.queues import hand_out_seconds
from simulator.machines.network import KEEPALIVE_SECONDS

NOTICE_SECONDS = 1.0
"""A worker whose event loop runs notices within this time that it has lost its session."""
DROP_SECONDS = NOTICE_SECONDS + 2.0
"""A worker that keeps nothing ends its attempts by closing their slots, which may take two more seconds."""
RESUME_SECONDS = 3.0
"""How long a run may take to go on, besides its messages and commits. This includes the first pause of a retry."""
_IDLE_STAGES = ("waiting", "retrying")


def check(judge):
    for term in judge.stage.presence.terms:
        yield from _check_wait(judge, term)
    for attempt in judge.witness.attempts:
        yield from _check_beginning(judge, attempt)
        yield from _check_end_with_session(judge, attempt)
        terms = judge.stage.presence.terms_of(attempt.process)
        if terms := [term for term in terms if attempt.began < term.back_at and term.left_at <= attempt.ended]:
            yield from _check_return(judge, attempt, terms[-1])
            yield from _check_interruption(judge, attempt, terms)
            yield from _check_run_goes_on(judge, attempt, terms[-1])


# The wait


def _check_wait(judge, term):
    stage, worker = judge.stage, term.worker
    if term.given_away_by not in (None, worker) and not keeping.may_give_away(stage, term):
        text = f"{worker.name} has lost its attempts {term.given_away_at - term.left_at:.1f} s after its session"
        yield Violation("once", "a living worker is waited for", text)
    if term.has_process_row:
        due_times = (_end_of_patience(judge, term, other, worker.frozen_seconds) for other in stage.presence.terms)
        if (late := min(term.decided_at, judge.world.now) - min(due_times)) > 0:
            rule = "a death is noticed at once" if worker.died_at < term.decided_at else "the wait for a worker ends"
            yield Violation("progress", rule, f"{worker.name} has kept its attempts {late:.1f} s too long")


def _end_of_patience(judge, term, observer, frozen_seconds):
    """Return by when a worker has to give an absent one up, or infinity. ``observer`` is a term of the former.

    A worker that has just joined, or has had a fault, cannot know that there was no outage.
    """
    if observer.worker is term.worker:
        return math.inf
    due = _due_time(judge, term, observer.worker, since := observer.joined_at, frozen_seconds)
    for fault in judge.stage.fault_intervals:
        if fault.process in (None, observer.worker) and fault.since <= due:
            since = max(since, fault.active_until + NOTICE_SECONDS)
            due = _due_time(judge, term, observer.worker, since, frozen_seconds)
    return due if due < min(observer.left_at, observer.worker.stop_began, observer.worker.died_at) else math.inf


def _due_time(judge, term, observer, steady_since, frozen_seconds):
    worker, begin = term.worker, max(term.left_at, steady_since)
    since = min(term.left_at, worker.died_at) - KEEPALIVE_SECONDS
    faults = blame.faults_between(judge.stage, since, term.decided_at)
    faults = [one for one in faults if one.process is worker and one.kind == "network"]
    # A sign of life that was seen before takes a while to fade.
    fading = KEEPALIVE_SECONDS + keeping.SIGN_SECONDS if worker.is_machine_dead or faults else NOTICE_SECONDS
    dead_at = begin if worker.died_at <= begin else worker.died_at + fading
    due = max(min(begin + frozen_seconds, dead_at), steady_since + keeping.RETURN_SECONDS)
    if worker.machine == observer.machine and not (worker.is_machine_dead or faults):
        due = min(due, dead_at)  # it is known to have ended
    slack = NOTICE_SECONDS + hand_out_seconds(judge.story)
    silent_at = max(begin, steady_since + keeping.RETURN_SECONDS)
    if any(since <= term.left_at and silent_at + slack < until for since, until in worker.isolations):
        due = min(due, silent_at)
    return due + slack


# The worker without a session


def _check_beginning(judge, attempt):
    # An attempt opens its transaction, and retracts the items of earlier attempts, before its code runs.
    earlier = [one for one in _attempts_at_step(judge, attempt) if one.began < attempt.began]
    if attempt.transaction is not None or any(one.items for one in earlier):
        return
    terms = judge.stage.presence.terms_of(attempt.process)
    has_joined = any(attempt.session.opened_at <= term.joined_at <= attempt.began for term in terms)
    if attempt.began > attempt.session.lost_at + 10 * judge.story.pass_seconds or not has_joined:
        yield Violation("alone", "a worker without a session begins nothing", f"the {attempt} has begun without one")


def _check_end_with_session(judge, attempt):
    work, law, rule = keeping.permit_of(judge, attempt), "permits", "the holder of a permit ends with its session"
    if not keeping.keeps_attempts(attempt.process):
        work, law, rule = attempt, "alone", "an attempt that is not kept ends with its session"
    if work is not None:
        seconds = NOTICE_SECONDS if keeping.keeps_attempts(attempt.process) else DROP_SECONDS
        due = max(work.session.lost_at, work.began) + seconds
        for since, until in attempt.process.stalls:
            if since <= due:
                due = max(due, until + seconds)
        if min(work.until, attempt.interrupted_at, judge.world.now) > due:
            yield Violation(law, rule, f"the {attempt} has gone on")


def _check_return(judge, attempt, term):
    """Check that a worker comes back for an attempt. If it just let its stop run out, *once* would excuse the loss."""
    if attempt.how_ended != "succeed" or not term.has_process_row:
        return
    worker, due = term.worker, term.left_at + keeping.RETURN_SECONDS
    for fault in judge.stage.fault_intervals:
        if fault.process in (None, worker) and fault.kind != "absence" and fault.since <= due:
            due = max(due, fault.active_until + keeping.RETURN_SECONDS)
    is_late = due < min(term.decided_at, worker.died_at, worker.stop_began + judge.story.stop_seconds, judge.world.now)
    if is_late and not keeping.may_be_discarded(judge, attempt, due):
        yield Violation("progress", "a worker with attempts joins again", f"the {attempt} has stayed in {worker.name}")


# Afterwards


def _check_interruption(judge, attempt, terms):
    """Check that an attempt that nobody wants any more is interrupted once its worker is back."""
    history, seconds = attempt.history, RESUME_SECONDS + 2 * hand_out_seconds(judge.story)
    causes = {
        "given away": min(_next_event_at(judge, attempt), *(term.given_away_at for term in terms)),
        "canceled": _canceled_at(judge, attempt),
        "ended": next((one.at for one in history.writes if one.record.ended and one.at > attempt.began), history.until),
    }
    cause = min(causes, key=causes.get)
    due = judge.stage.first_calm(max(causes[cause], terms[0].back_at), seconds) + seconds
    if min(attempt.until, attempt.interrupted_at, judge.world.now) > due:
        law = "alone" if cause == "given away" else "cancel"
        yield Violation(law, "a worker that is back interrupts what is not wanted", f"the {attempt} was {cause}")


def _canceled_at(judge, attempt):
    """Return when a cancel was stored that has to interrupt an attempt. The clean-up of a run is not interrupted."""
    history = attempt.history
    stored_at = next((write.at for write in history.writes if write.record.cancel), math.inf)
    has_ended = any(one.history is history and one.ended <= stored_at for one in judge.witness.executions)
    is_clean_up = has_ended or stored_at < attempt.began or judge.program.steps[attempt.step].get("how") == "step"
    return math.inf if is_clean_up or "stuck" in history.statuses(attempt.began, attempt.until) else stored_at


def _check_run_goes_on(judge, attempt, term):
    """Check that a kept outcome is stored when its worker is back, and that a lost attempt is repeated in time."""
    stage, options, history = judge.stage, judge.program.steps[attempt.step], attempt.history
    is_first = _attempts_at_step(judge, attempt)[0] is attempt  # after several deaths, suspects wait for each other
    if not is_first or attempt.transaction or options.keys() & {"limit", "concurrency"}:
        return
    if term.has_process_row and term.back_at < term.given_away_at:
        since = max(term.back_at, attempt.ended) if attempt.how_ended == "succeed" else math.inf
    else:
        since = term.decided_at if attempt.how_ended in ("succeed", "canceled") else math.inf
    if "timeout" in options and options.keys().isdisjoint(("keep_late", "is_plain")):
        observers = [one for one in stage.presence.terms if one.joined_at < term.decided_at < one.left_at]
        given_up_at = max((_end_of_patience(judge, term, one, options["timeout"]) for one in observers), default=since)
        since = min(since, given_up_at) if given_up_at < term.decided_at else since
    seconds = RESUME_SECONDS + 2 * hand_out_seconds(judge.story)
    seconds += stage.clocks.spread(attempt.began, _next_event_at(judge, attempt))
    is_back = term.back_at <= since + seconds
    due = stage.first_calm(since, seconds, ignored=None if is_back else attempt.process) + seconds
    if due < term.back_at or is_back:
        has_moved_on = _next_event_at(judge, attempt) <= due or history.statuses(attempt.began, due) != {"running"}
        has_moved_on |= any(attempt.began < one.at <= due and one.stage in _IDLE_STAGES for one in history.writes)
        losses = sum(attempt.history.since < one.left_at <= due for one in stage.presence.terms if _was_lost(one))
        # The attempts of an inherited run are watched from the start, so one death makes them suspects.
        losses += len({one.record.epoch for one in history.writes if one.at <= attempt.began}) > 1
        has_worker = stage.had_serving_worker(due - seconds + 1e-6)  # rounding must not count the session that ended
        if not has_moved_on and losses < 2 and due < judge.world.now and has_worker:
            text = f"nothing has followed the {attempt} within {due - term.left_at:.1f} s of its session"
            yield Violation("progress", "a run goes on when the wait for its worker is over", text)


def _was_lost(term):
    return term.given_away_at < math.inf or not (term.has_process_row or term.worker.has_left)


def _attempts_at_step(judge, attempt):
    return [one for one in judge.witness.attempts if one.step_id == attempt.step_id]


def _next_event_at(judge, attempt):
    """Return when the step of an attempt has got an outcome or its next attempt, or its journal was replaced."""
    segment = attempt.history.segment_at(attempt.began)
    later = [one for one in _attempts_at_step(judge, attempt) if one.began > attempt.began]
    outcomes = [
        entry
        for entry in segment.outcomes()
        if entry.kind == "step" and (entry.name, entry.arguments[0]) == (attempt.step, attempt.at)
    ]
    times = [one.began for one in later if one.has_session(one.began)] + [entry.stored_at for entry in outcomes]
    return min([segment.until, *times])
