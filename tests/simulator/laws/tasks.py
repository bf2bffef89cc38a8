"""Checks that starting an ``@app.task`` without an id creates exactly one run of it.

A retried step or a replayed run must not start its task a second time. But an attempt that starts a task twice with the
same input must create two runs. The input of a task without an id names the step or run that started it. All other laws
treat a task as a workflow of one step.
"""

import collections
import itertools

from simulator.laws import keeping
from simulator.laws.judge import Violation

LAW = "once"
_NO_DUPLICATE_RULE = "a retry starts no task twice"


def _has_started_erased_task(judge, attempt):
    """Return whether an attempt has started a task for the second time, although no operator has erased the first.

    An attempt that has been given away may still run after its step has succeeded.
    """
    runs = [one for one in judge.store_history.histories if one.input == attempt.task_input]
    is_repeated = any(
        first.id == second.id and attempt.began <= second.since <= attempt.until
        for first, second in itertools.combinations(runs, 2)
    )
    has_operator = any(
        request.action in ("erase", "erase_runs", "end") and request.began <= attempt.until
        for request in judge.requests
    )
    return is_repeated and not has_operator and not keeping.may_be_discarded(judge, attempt, attempt.until)


def check(judge):
    ids_by_input = collections.defaultdict(set)
    for history in judge.store_history.histories:
        if history.workflow == judge.program.task:
            ids_by_input[history.input].add(history.id)
    for attempt in judge.witness.attempts:
        wanted, count = judge.program.steps[attempt.step].get("starts", 0), len(ids_by_input[attempt.task_input])
        text = f"the step of the {attempt} has started {count} tasks, and not {wanted}"
        if count > wanted:
            yield Violation(LAW, _NO_DUPLICATE_RULE, text)
        elif count < attempt.started_tasks:
            yield Violation(LAW, "each start of a step is a task", text)
        elif _has_started_erased_task(judge, attempt):
            yield Violation(LAW, _NO_DUPLICATE_RULE, f"the {attempt} has started a task again that was erased")
    for request in judge.requests:
        has_no_task = request.options.get("method") == "start_task" and request.token not in ids_by_input
        if has_no_task and (request.has_succeeded or "was started with another input" in str(request.error)):
            yield Violation(LAW, "each call starts its own task", f"{request} has started none")
    for input, task_ids in ids_by_input.items():
        parent, is_started_by_run, _ = input.partition(" starts ")
        # Allow one task for each run that had the parent's id, and one more for each resume(from_step=...), which may
        # discard the journal entry of the task's start, so that the parent starts the task again.
        if is_started_by_run and len(task_ids) > sum(
            1 + sum("from_step" in (segment.repair or ()) for segment in history.segments)
            for history in judge.store_history.histories_of(parent)
        ):
            yield Violation(LAW, _NO_DUPLICATE_RULE, f"{input!r} has started {len(task_ids)} tasks")
