"""Code that is repeated starts no task twice, and equal starts in one attempt are different tasks.

All other laws take a task for a workflow of one step. The input of a task without an id says who has started it.
"""

import collections

from simulator.laws.judge import Violation

LAW = "once"
_TWICE = "a retry starts no task twice"


def check(judge):
    ids = collections.defaultdict(set)
    for life in judge.ledger.lives:
        if life.workflow == judge.program.task:
            ids[life.input].add(life.id)
    for attempt in judge.witness.attempts:
        wanted, count = judge.program.steps[attempt.step].get("starts", 0), len(ids[attempt.task_input])
        text = f"the step of the {attempt} has started {count} tasks, and not {wanted}"
        if count > wanted:
            yield Violation(LAW, _TWICE, text)
        elif count < attempt.started_tasks:
            yield Violation(LAW, "each start of a step is a task", text)
    for input, started in ids.items():
        parent, is_of_run, _ = input.partition(" starts ")
        # A repair that forgets a start makes it again, and so does each further run with the same id.
        if is_of_run and len(started) > sum(
            1 + sum("from_step" in (chapter.repair or ()) for chapter in life.chapters)
            for life in judge.ledger.lives_of(parent)
        ):
            yield Violation(LAW, _TWICE, f"{input!r} has started {len(started)} tasks")
