"""The checks for the simulator's *laws*: the guarantees that docs/internals/simulator.md lists.

The checks use only Quorate's API, what user code saw, and the stored rows. Below, the names of laws are in italics.

::

    once.py   durable_first.py   same_story.py   cancel.py   time.py   permits.py   readers.py   truth.py
                   check the whole history when the story (one test case) is over
    attempts.py    checks *alone* and *policy*;  queues.py: *bounds*, *order*, *no idle worker* and *stalls*
    absences.py    checks the wait for a worker without a session;  keeping.py says which attempts it has to keep
    claims.py      checks the claims and the ends in the rows of tasks
    limit_order.py checks *order* for steps, and for tasks with a limit
    progress.py    finds overdue work after the faults have ended, and runs that are stuck without a valid reason
    audit.py       compares status, listings, health and limits with the rows, for *truth* and *permits*
    due_times.py   checks the runs that schedules start
    retention.py   checks that no run is erased too soon, for *time*, and that early erasure makes *progress*
    outage_waits.py checks the requests of tasks and steps, for *once*
    leftovers.py   looks for rows and objects that remain after all runs have been erased
    rows.py        checks the rows of the app's outbox table, for *once* and *progress*
    arrival.py     checks the rows of ``enqueue``
    tasks.py       checks the ids that Quorate derives for tasks, for *once*
    transactions.py checks transactional steps, for *once*, *truth* and *nothing stays*
    placement.py   checks how slots are assigned to workers, on which all other laws depend
"""

from simulator.laws import (
    absences,
    arrival,
    attempts,
    cancel,
    claims,
    due_times,
    durable_first,
    limit_order,
    once,
    outage_waits,
    permits,
    progress,
    queues,
    readers,
    retention,
    same_story,
    tasks,
    time,
    transactions,
    truth,
)
from simulator.laws.judge import Violation


def check_history(judge):
    """Return the violations of all laws in the history of a story that has ended, without duplicates."""
    laws = (
        transactions,
        tasks,
        same_story,
        progress,
        once,
        outage_waits,
        arrival,
        attempts,
        absences,
        queues,
        claims,
        limit_order,
        durable_first,
        cancel,
        time,
        retention,
        permits,
        readers,
        truth,
        due_times,
    )
    violations = [violation for law in laws for violation in law.check(judge)]
    judge.stage.placement.check_sessions()
    violations += judge.stage.placement.violations
    violations += [
        Violation("progress", "Quorate's own code does not raise", f"{message}: {_describe_error(error)}")
        for _, message, error in judge.world.crashes
    ]
    return list(dict.fromkeys(violations))


def _describe_error(error):
    locations, trace = [], getattr(error, "__traceback__", None)
    while trace is not None:
        locations.append(f"{trace.tb_frame.f_code.co_filename.rpartition('/')[2]}:{trace.tb_lineno}")
        trace = trace.tb_next
    return f"{error!r:.300} at {' > '.join(locations[-4:])}"
