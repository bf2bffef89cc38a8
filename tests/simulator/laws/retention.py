"""Checks that no run is erased sooner than its options or an operator allow, and that early erasure works."""

import math

from simulator.laws.judge import Violation

LAW = "time"
WEEK_SECONDS = 7 * 86_400
EARLY_SECONDS = 4.0
SEARCH_PAUSE_FACTOR = 10
"""A crowded store is searched for erasable runs within these seconds, plus this multiple of the last search's time."""


def check(judge):
    for history in judge.store_history.histories:
        if history.erased_at < math.inf and not _may_be_erased(judge, history):
            text = f"{history.name} is erased at {history.until:.3f} s as {history.last.status}"
            yield Violation(LAW, "a run is kept for its retention", text)
        if _is_spared_without_cause(judge, history):
            yield Violation("progress", "a crowded store erases runs early", f"{history.name} stays")


def _batch_seconds(story):
    """Return the time from reading the store's size to the last erasure that follows from it."""
    return 1.0 + 30 * (story.latency + story.commit_latency)


def _was_crowded(judge, time):
    """Return whether the store was crowded at ``time``, or when an erasure at that time may have been decided."""
    stage, seconds = judge.stage, _batch_seconds(judge.story)
    return any(since <= time <= stage.first_calm(until, seconds) + seconds for since, until in stage.cluster.crowdings)


def _min_retention_of(judge, history):
    seconds = judge.story.workflows[history.workflow].options.get("min_retention")
    return 0.0 if seconds is None and history.last.record.has_random_id else seconds


def _is_spared_without_cause(judge, history):
    stage, last = judge.stage, history.last
    min_retention = _min_retention_of(judge, history)
    if min_retention is None or judge.story.store != "cluster" or last.status not in ("completed", "canceled"):
        return False
    if getattr(last.record, "parents", 0):
        return False
    search_seconds = 10 * judge.story.latency * len(judge.story.workflows)
    seconds = EARLY_SECONDS + SEARCH_PAUSE_FACTOR * search_seconds + _batch_seconds(judge.story)
    for since, until in stage.cluster.crowdings:
        begin = max(since, history.delivered_at, last.at + min_retention + stage.clocks.spread(last.at, until))
        begin = stage.first_calm(stage.postpone(begin, seconds) - seconds, seconds)
        if stage.postpone(begin, seconds) < min(until, history.until, judge.world.now):
            return True
    return False


def _may_be_erased(judge, history):
    record, options = history.last.record, judge.story.workflows[history.workflow].options
    if record.ended is None:
        return False
    requests = [request for request in judge.requests if request.may_act(judge.stage, history.last.at, history.until)]
    if any(request.action == "erase" and request.run == history.name for request in requests):
        return True
    if getattr(record, "parents", 0):
        return False
    if any(request.action == "erase_runs" and (history.name, record.status) in request.items for request in requests):
        return True
    retention, is_delivered = options.get("retention", WEEK_SECONDS), history.delivered_at < math.inf
    failed_retention = retention if options.get("failed_retention") is None else options["failed_retention"]
    if record.is_cancel_by_parent:
        retention = max(retention, failed_retention)
    if record.status == "failed":
        retention = failed_retention
    elif (min_retention := _min_retention_of(judge, history)) is not None:
        retention = min(retention, min_retention) if is_delivered and _was_crowded(judge, history.until) else retention
    # The times in the row of a task are those of the app's clock, which no single worker has.
    spread = judge.stage.clocks.spread(history.last.at, history.until) if judge.is_task(history) else 0.0
    return record.ended + retention <= history.erased_at + spread
