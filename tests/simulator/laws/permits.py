"""Checks that a limit's bounds are never exceeded. A story can have two limits: "pool" for steps, and "gate" for runs.

A step attempt counts as the holder of a permit if its worker declares the limit and still has its session. A run counts
as a holder if the limit admitted it. ``audit.py`` checks that a limit reports only its real holders, and
``progress.py`` checks that no work waits while its permits are free.
"""

import itertools
import math
from typing import NamedTuple

from simulator.laws import keeping
from simulator.laws.judge import Violation
from simulator.laws.queues import hand_out_seconds

LAW = "permits"


class Holder(NamedTuple):
    """One holder of a permit. ``requested_at`` is the earliest time at which it can have requested the permit."""

    name: str
    group: str
    since: float
    until: float
    requested_at: float


def check(judge):
    admitted_runs = [one for one in holders_of_gate(judge) if _was_declared(judge, "gate", one.requested_at, one.since)]
    for limit, holders in (("pool", holders_of_pool(judge)), ("gate", admitted_runs)):
        if holders:
            yield from _check_bounds(judge, limit, holders)
            yield from _check_pauses(judge, limit, holders)
    yield from _check_reported_holders(judge)
    for attempt in judge.witness.attempts:
        concurrent = [
            other
            for other in judge.witness.attempts
            if (other.process, other.step) == (attempt.process, attempt.step)
            and other.began <= attempt.began < other.until
        ]
        if len(concurrent) > judge.program.steps[attempt.step].get("concurrency", math.inf):
            yield Violation(LAW, "concurrency= holds in each worker", f"the {attempt} is one of {len(concurrent)}")


def _check_reported_holders(judge):
    """Check that a limit's status does not list a step of a run that has been stuck for a while."""
    for request in judge.requests:
        if request.action == "look_at_limit" and request.options["limit"] == "pool" and request.has_succeeded:
            begin = request.began - 1.5 - 10 * judge.story.commit_latency
            if judge.stage.had_fault(begin, request.ended) or judge.stage.had_slot_moves(begin, request.ended):
                continue
            for history in judge.store_history.histories:
                is_reported = any(name.startswith(f"{history.workflow} {history.id!r}:") for name in request.result[0])
                if is_reported and history.statuses(begin, request.ended) == {"stuck"}:
                    yield Violation(LAW, "every holder is alive", f"the stuck run {history.name} holds a place")


def holders_of_pool(judge):
    """Return all past and present holders of "pool", the limit for steps: attempts and ``acquire()`` blocks."""

    def until(work):
        return min(work.until, work.session.ended_at, work.session.lost_at)

    def requested_at(attempt):
        """Return the earliest time at which an attempt can have requested its permit.

        Return -inf for a retry after an SQL serialization conflict, because it keeps the previous attempt's permit.
        """
        earlier = [other for other in attempts if other.step_id == attempt.step_id and other.began < attempt.began]
        is_retry_after_conflict = earlier and earlier[-1].transaction and earlier[-1].transaction.has_conflict
        return -math.inf if is_retry_after_conflict else judge.store_history.token_stored_at.get(attempt.last, 0.0)

    attempts = [attempt for attempt in judge.witness.attempts if judge.uses_pool(attempt)]
    holders = [
        Holder(
            f"the {attempt}", attempt.history.last.record.group, attempt.began, until(attempt), requested_at(attempt)
        )
        for attempt in attempts
        if attempt.has_session(attempt.began)
    ]
    blocks = (block for block in judge.witness.acquire_blocks if block.has_session(block.began))
    return holders + [Holder("a block of acquire()", block.group, block.began, until(block), 0.0) for block in blocks]


def count_kept_at_rate(judge):
    """Return how many running attempts have outlasted the session of their permit, because "pool" has only a rate."""
    now = judge.world.now
    works = [
        attempt if judge.uses_pool(attempt) else attempt.acquire_block
        for attempt in judge.witness.attempts
        if keeping.permit_of(judge, attempt) is None
    ]
    return sum(work is not None and work.until > now and not work.has_session(now) for work in works)


def holders_of_gate(judge):
    """Return a holder for each interval in which a run had a permit of "gate", the limit for runs."""
    holders = []
    for history in judge.store_history.histories:
        requested_at, since = history.since, None
        if history.writes[0].record.admitted:
            # A new run gets a free permit by a direct request (limits/direct.py), before its first commit.
            start_times = [time for time, _ in judge.starts_of(history)]
            requested_at = min(start_times, default=history.since - hand_out_seconds(judge.story))
        for write in history.writes:
            has_permit = bool(write.record.limit) and write.status in ("running", "stuck")
            if has_permit and since is None:
                since = write.at
            elif not has_permit and since is not None:
                holders.append(Holder(history.name, write.record.group, since, write.at, requested_at))
                requested_at, since = write.at, None
        if since is not None:
            holders.append(Holder(history.name, history.last.record.group, since, history.until, requested_at))
    return holders


def _was_declared(judge, limit, begin, end):
    """Return whether a worker with the limit has been in the app whenever one without it has.

    "Once no running worker declares a limit, that limit stops applying" (docs/reference/limits.md). That also happens
    during the deployment that adds it, if the only new worker dies. The next one needs a moment to report the bounds.
    """
    presence, begin = judge.stage.presence, begin - hand_out_seconds(judge.story)
    changes = [time for term in presence.terms for time in (term.joined_at, term.left_at)]
    return not any(
        {judge.declares_limit(worker, limit) for worker in presence.joined_workers(time)} == {False}
        for time in (begin, *changes)
        if begin <= time <= end
    )


def _was_one_running(workers, begin, end):
    """Return whether at each time from ``begin`` to ``end``, one of ``workers`` was running."""
    for worker in sorted(workers, key=lambda worker: worker.ready_at):
        if worker.ready_at <= begin:
            begin = max(begin, worker.died_at)
    return begin > end


def _check_bounds(judge, limit, holders):
    bounds = getattr(judge.story, limit)
    for holder in holders:
        concurrent_holders = [other for other in holders if other.since <= holder.since < other.until]
        in_group = [other for other in concurrent_holders if other.group == holder.group]
        for bound, others in (("concurrency", concurrent_holders), ("per_group", in_group)):
            if len(others) > bounds.get(bound, math.inf):
                text = f"{limit} is held by {' and '.join(other.name for other in others)}"
                yield Violation(LAW, f"{bound} holds", text)
    if "rate" in bounds:
        # If a deployment adds the rate, it applies only to permits requested after the first new worker is ready.
        declaring = [worker for worker in judge.stage.workers if worker.version >= bounds.get("rate_since", 1)]
        since = (
            0.0 if "rate_since" not in bounds else min((worker.ready_at for worker in declaring), default=math.inf) + 2
        )
        count, per = bounds["rate"]
        starts = sorted((holder for holder in holders if holder.requested_at >= since), key=lambda holder: holder.since)
        for first, last in zip(starts, starts[count:], strict=False):
            if "rate_since" in bounds and not _was_one_running(declaring, first.requested_at - 2, last.since):
                continue  # a rollback has taken the rate away
            if "rate_since" in bounds and judge.stage.had_fault(first.requested_at - 2, last.since):
                continue  # the workers with the rate may have been absent
            if last.since - first.since < per - judge.stage.clocks.spread(first.since, last.since):
                text = f"{last.name} has begun {last.since - first.since:.3f} s after {first.name}"
                yield Violation(LAW, "a rate holds", text)


def _check_pauses(judge, limit, holders):
    requests = [request for request in judge.requests if request.options.get("limit") == limit]
    for request, holder in itertools.product(requests, holders):
        until = (
            request.began + request.options.get("seconds", 2.0) - judge.stage.clocks.spread(request.began, holder.since)
        )
        if (
            request.action == "pause_limit"
            and request.result
            and request.ended < holder.requested_at
            and holder.since < until
            and not any(one.may_act(judge.stage, request.began, holder.since) for one in judge.resumes_of(limit))
            and _was_declared(judge, limit, request.began, holder.since)
        ):
            yield Violation(LAW, "an acknowledged pause holds", f"{holder.name} has begun during {request}")
