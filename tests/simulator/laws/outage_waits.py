"""Checks the requests of tasks and steps, for *once*: they wait for the end of an outage, and then take effect once.

``once.py`` and ``arrival.py`` find the calls and rows that take effect twice.
"""

import asyncio

from quorate.errors import CallFailed, Indeterminate, NoSuchRun, NotHappened
from simulator.laws import keeping
from simulator.laws.judge import Violation

LAW = "once"
FALLBACK_SECONDS = 6.5
"""A request may give up this long before the time limit of its attempt."""
NOTICE_SECONDS = 0.5
"""A call that is not idempotent may be sent during this first part of an outage."""
_OUTAGES = ("the cluster is down", "the store is down", "a standby is promoted")


def check(judge):
    for attempt in judge.witness.attempts:
        for request in attempt.requests:
            if request.ended < attempt.process.died_at and (rule := _find_broken_rule(judge, attempt, request)):
                yield Violation(LAW, rule, f"{request.kind} in the {attempt} has ended with {request.error!r:.200}")


def _find_broken_rule(judge, attempt, request):
    if request.error is None:
        return _count_effects(judge, request) not in (None, 1) and "a request of an attempt takes effect once"
    outages = _only_outages(judge.stage, request)
    if not outages or not keeping.keeps_attempts(attempt.process):
        return None
    time_limit = (attempt.transaction or attempt).began + judge.program.steps[attempt.step].get("timeout", 600)
    if isinstance(request.error, asyncio.CancelledError):
        is_known = any(one.since < time_limit - FALLBACK_SECONDS and time_limit < one.active_until for one in outages)
        # A wait for a result is no error while the run's owner still answers.
        could_raise = is_known and request.began < time_limit - 2 and request.kind not in ("execute", "result")
        return could_raise and request.ended >= time_limit and "a request raises before the time limit of its attempt"
    if request.kind == "add_plainly" and isinstance(request.error, (Indeterminate, CallFailed)):
        if any(request.began < outage.since + NOTICE_SECONDS for outage in outages):
            return None
        time_limit -= keeping.LEASE_SECONDS  # the call is sent while a whole timeout is left
    has_given_up = isinstance(request.error, (NotHappened, Indeterminate, NoSuchRun, CallFailed))
    return has_given_up and request.ended < time_limit - FALLBACK_SECONDS and "a request waits for the end of an outage"


def _count_effects(judge, request):
    """Return how many runs or effects have the token of a request, or None if it should have none of its own."""
    if request.token and request.kind in ("start", "execute"):
        return sum(history.input == request.token for history in judge.store_history.histories)
    if request.token and request.kind.startswith(("add", "nest")):
        return sum(effect.label == request.token for effect in judge.store_history.effects)
    return None


def _only_outages(stage, request):
    """Return the outages that a request has met, unless another fault or a change of workers may have failed it."""
    faults = [one for one in stage.fault_intervals if one.since <= request.ended and request.began <= one.until]
    outages = [fault for fault in faults if fault.kind.startswith(_OUTAGES) and request.began < fault.active_until]
    has_other_cause = any(not fault.kind.startswith((*_OUTAGES, "absence")) for fault in faults)
    return [] if has_other_cause or stage.had_change_of_workers(request.began, request.ended) else outages
