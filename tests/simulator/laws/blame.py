"""Decides whether a fault can have delayed a certain task. A fault of a worker that has no part in it excuses nothing.

docs/internals/tasks.md names the parts: the owner of the run, the dispatcher of its queue, and an executor.
"""

PING_SECONDS = 0.18
"""After this time a ping is overdue, also if a slow network is the only reason."""


def faults_between(stage, begin, end):
    return [fault for fault in stage.fault_intervals if fault.since <= end and fault.until >= begin]


def has_hit_owner(stage, fault, history, end):
    """Return whether a fault has hit the store, or a worker that has owned a run's slot or was about to."""
    return fault.process is None or fault.process.name in stage.placement.owners_of(history, fault.since, end)


def has_owner_seemed_stalled(stage, history, begin, end):
    """Return whether the network has made a ping to the owner of a run overdue between ``begin`` and ``end``.

    docs/internals/tasks.md says that an executor whose ping gets no answer "keeps that owner's offers for up to six
    seconds, so that it gets the tasks behind them". docs/reference/tasks.md lists this among the exceptions to order.
    """
    owners = stage.placement.owners_of(history, begin, end)
    return any(
        max(since + PING_SECONDS, begin) <= min(until, end) and is_network_slow(stage, sender, owner, since, until)
        for owner in stage.workers
        if owner.name in owners
        for sender, since, until in stage.pings[owner.name]
    )


def is_network_slow(stage, first, second, begin, end):
    """Return whether the frames between two workers have been slow enough to make a ping overdue."""
    ways = (first, second), (second, first)
    return sum(stage.network.longest_delay(*way, begin, end) for way in ways) >= PING_SECONDS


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
