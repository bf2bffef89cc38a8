"""Checks that starting an ``@app.task`` without an id creates exactly one run of it.

A retried step or a replayed run must not start its task a second time. But an attempt that starts a task twice with the
same input must create two runs. The input of a task without an id names the step or run that started it. All other laws
treat a task as a workflow of one step.
"""

import collections

from simulator.laws.judge import Violation

LAW = "once"
_NO_DUPLICATE_RULE = "a retry starts no task twice"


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
    for input, task_ids in ids_by_input.items():
        parent, is_started_by_run, _ = input.partition(" starts ")
        # Allow one task for each run that had the parent's id, and one more for each resume(from_step=...), which may
        # discard the journal entry of the task's start, so that the parent starts the task again.
        if is_started_by_run and len(task_ids) > sum(
            1 + sum("from_step" in (segment.repair or ()) for segment in history.segments)
            for history in judge.store_history.histories_of(parent)
        ):
            yield Violation(LAW, _NO_DUPLICATE_RULE, f"{input!r} has started {len(task_ids)} tasks")
