"""Checks that no run is erased sooner than its options or an operator allow."""

import math

from simulator.laws.judge import Violation

LAW = "time"
WEEK_SECONDS = 7 * 86_400


def check(judge):
    for history in judge.store_history.histories:
        if history.erased_at < math.inf and not _may_be_erased(judge, history):
            text = f"{history.name} is erased at {history.until:.3f} s as {history.last.status}"
            yield Violation(LAW, "a run is kept for its retention", text)


def _may_be_erased(judge, history):
    record, options = history.last.record, judge.story.workflows[history.workflow].options
    if record.ended is None:
        return False
    requests = [request for request in judge.requests if request.began <= history.until]
    if any(request.action == "erase" and request.run == history.name for request in requests):
        return True
    if getattr(record, "parents", 0):
        return False
    if any(request.action == "erase_runs" and (history.name, record.status) in request.items for request in requests):
        return True
    retention = options.get("retention", WEEK_SECONDS)
    if record.status == "failed":
        retention = retention if options.get("failed_retention") is None else options["failed_retention"]
    elif options.get("min_retention") is not None and judge.stage.cluster.crowded_since <= history.until:
        retention = min(retention, options["min_retention"])
    return record.ended + retention <= history.erased_at
