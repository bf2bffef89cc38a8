"""Decides whether an attempt may be lost with its worker's session. *Once* and *alone* both ask that.

An attempt belongs to its process (docs/guarantees.md). The answers follow from what has really happened to that
process, not from what other workers have concluded. ``absences.py`` checks that nobody waits longer than necessary.
"""

import math

LEASE_SECONDS = 5.0
RETURN_SECONDS = 2 * LEASE_SECONDS
"""How long a worker has to come back, from the moment when joining is possible again."""
OUTAGE_SECONDS_MIN = 4.0
"""A shorter outage lets no lease run out."""
SIGN_SECONDS = 2.0
"""How long it may take to notice that a process shows signs of life again."""


def keeps_attempts(worker):
    """Return whether a worker keeps its attempts if it loses its session."""
    return worker.frozen_seconds > 0


def is_rightful(judge, attempt):
    """Return whether other workers had to reckon with an attempt when it began.

    A worker whose session was ended by force may begin attempts until it notices that.
    """
    if attempt.has_session(attempt.began):
        return True
    is_kept = keeps_attempts(attempt.process)
    has_time_limit = "timeout" in judge.program.steps[attempt.step]
    return is_kept and not has_time_limit and not may_be_discarded(judge, attempt, attempt.began)


def may_be_discarded(judge, attempt, until):
    """Return whether a lost session may have cost an attempt, or its outcome, by the time ``until``."""
    if attempt.has_session(until):
        return False
    return (
        not keeps_attempts(attempt.process)
        or _has_lost_permit(judge, attempt, until)
        or was_given_away(judge, attempt, until)
    )


def was_given_away(judge, attempt, until):
    """Return whether an attempt has been given away by the time ``until``, and that was allowed."""
    stage, worker = judge.stage, attempt.process
    if worker.died_at <= until and not worker.has_left:
        return True
    began = attempt.transaction.began if attempt.transaction else attempt.began
    time_limit = began + judge.program.steps[attempt.step].get("timeout", 600)
    return any(
        (term.given_away_at <= min(until, worker.port_closed_at) and may_give_away(stage, term))
        or _is_outside_of_outages(stage, max(time_limit, term.left_at), min(term.back_at + SIGN_SECONDS, until))
        for term in stage.presence.terms_of(worker)
        if began < term.back_at and term.left_at <= until and term.has_process_row
    )


def may_give_away(stage, term):
    """Return whether there was a reason to give up the wait for an absent worker.

    Any earlier moment of the absence counts, because the write that follows from the decision may be delayed.
    """
    worker, end = term.worker, term.given_away_at
    if min(worker.died_at, worker.port_closed_at) <= end:
        return True
    reasons = [(_after_seconds_of_service(stage, term.left_at, worker.frozen_seconds), end)]
    reasons += [
        (fault.since, fault.active_until + SIGN_SECONDS)
        for fault in stage.fault_intervals
        if fault.kind == "network" and fault.process in (worker, term.given_away_by)
    ]
    return any(_is_outside_of_outages(stage, max(since, term.left_at), min(until, end)) for since, until in reasons)


def is_in_outage(stage, time):
    """Return whether the cluster is down at a time, or workers still have time to come back."""
    return not _is_outside_of_outages(stage, time, time)


def _outages(stage):
    return [one for one in stage.cluster.outages if one.until - one.since >= OUTAGE_SECONDS_MIN or one.is_promotion]


def _after_seconds_of_service(stage, begin, seconds):
    """Return the time at which the cluster has been up for ``seconds`` since ``begin``."""
    end = begin + seconds
    for outage in _outages(stage):
        if outage.since < end:
            end += max(outage.until - max(outage.since, begin), 0.0)
    return end


def _is_outside_of_outages(stage, begin, end):
    """Return whether some moment from ``begin`` to ``end`` is neither in an outage nor in the time to come back."""
    for outage in _outages(stage):
        if outage.since <= begin < outage.until + RETURN_SECONDS:
            begin = outage.until + RETURN_SECONDS
    return begin <= end and begin < math.inf


def permit_of(judge, attempt):
    """Return the ``Work`` during which an attempt holds a permit of ``concurrency`` or ``per_group``, or None."""
    if not {"concurrency", "per_group"} & (judge.story.pool or {}).keys():
        return None
    return attempt if judge.uses_pool(attempt) else attempt.acquire_block


def _has_lost_permit(judge, attempt, until):
    if (work := permit_of(judge, attempt)) is None:
        return False
    released_at = judge.finished_at(attempt) if work is attempt else work.ended
    return not work.has_session(min(released_at + 10 * judge.story.pass_seconds, until))
