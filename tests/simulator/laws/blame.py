"""Decides whether a fault can have delayed a certain task. A fault of a worker that has no part in it excuses nothing.

docs/internals/tasks.md names the parts: the owner of the run, the dispatcher of its queue, and an executor.
"""


def faults_between(stage, begin, end):
    return [fault for fault in stage.fault_intervals if fault.since <= end and fault.until >= begin]


def has_hit_owner(stage, fault, history, end):
    """Return whether a fault has hit the store, or a worker that has owned a run's slot or was about to."""
    return fault.process is None or fault.process.name in stage.placement.owners_of(history, fault.since, end)


def has_hit_dispatcher(stage, fault, queue, end):
    """Return whether any worker has taken the faulty one for the dispatcher of a queue."""
    return any(
        fault.process.name in stage.dispatchers[observer, queue].holders(fault.since, end)
        for observer in stage.workers
        if fault.since <= observer.died_at
    )


def may_delay_cancel(stage, attempt, begin, end):
    """Return whether a fault or a move has come between the owner of a run and its attempt."""
    return stage.had_move_of(attempt.history, begin, end) or any(
        fault.process is attempt.process or has_hit_owner(stage, fault, attempt.history, end)
        for fault in faults_between(stage, begin, end)
    )
