"""Repeated code starts no task twice, and two equal starts in one attempt create two tasks.

All other laws treat a task as a workflow of one step. If a task is started without an id, its input names the step or
run that started it.
"""

import collections

from simulator.laws.judge import Violation

LAW = "once"
_NO_DUPLICATE_RULE = "a retry starts no task twice"


def check(judge):
    ids = collections.defaultdict(set)
    for history in judge.ledger.histories:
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
        # The parent starts the task again after a repair that forgets the start, and in each new run with its id.
        if is_of_run and len(started) > sum(
            1 + sum("from_step" in (segment.repair or ()) for segment in history.segments)
            for history in judge.ledger.histories_of(parent)
        ):
            yield Violation(LAW, _NO_DUPLICATE_RULE, f"{input!r} has started {len(started)} tasks")
