"""Checks that starting an ``@app.task`` without an id creates exactly one run of it.

A retried step or a replayed run must not start its task a second time. But two equal starts in one attempt must create
two tasks. The input of such a task names the step or run that started it. All other laws treat a task as a workflow of
one step.
"""

import collections

from simulator.laws.judge import Violation

LAW = "once"
_NO_DUPLICATE_RULE = "a retry starts no task twice"


def check(judge):
    ids = collections.defaultdict(set)
    for history in judge.store_history.histories:
        if history.workflow == judge.program.task:
            ids[history.input].add(history.id)
    for attempt in judge.witness.attempts:
        wanted, count = judge.program.steps[attempt.step].get("starts", 0), len(ids[attempt.task_input])
        text = f"the step of the {attempt} has started {count} tasks, and not {wanted}"
        if count > wanted:
            yield Violation(LAW, _NO_DUPLICATE_RULE, text)
        elif count < attempt.started_tasks:
            yield Violation(LAW, "each start of a step is a task", text)
    for input, started in ids.items():
        parent, is_of_run, _ = input.partition(" starts ")
        # Allow one task for each run that had the parent's id, and one more for each resume(from_step=...), which may
        # discard the start and so repeat it.
        if is_of_run and len(started) > sum(
            1 + sum("from_step" in (segment.repair or ()) for segment in history.segments)
            for history in judge.store_history.histories_of(parent)
        ):
            yield Violation(LAW, _NO_DUPLICATE_RULE, f"{input!r} has started {len(started)} tasks")
