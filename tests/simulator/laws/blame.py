"""Decides whether a fault can have delayed a task. A fault of a worker that has no part in it excuses nothing.

A task has no owner. Each worker claims rows by itself, and the two oldest workers both do the upkeep.
"""

KEEPERS = 2


def faults_between(stage, begin, end):
    return [fault for fault in stage.fault_intervals if fault.since <= end and fault.until >= begin]


def has_hit_owner(stage, fault, history, end):
    """Return whether a fault has hit the store, or a worker that has owned a workflow's run or was about to."""
    return fault.process is None or fault.process.name in stage.placement.owners_of(history, fault.since, end)


def has_sound_keeper(stage, begin, end):
    """Return whether one of the workers that do the upkeep at ``begin`` has had no fault until ``end``."""
    terms = [term for term in stage.presence.terms if term.joined_at <= begin < term.left_at]
    terms.sort(key=lambda term: term.worker.queues is not None)
    return any(end < term.left_at and not stage.had_fault(begin, end, term.worker) for term in terms[:KEEPERS])
