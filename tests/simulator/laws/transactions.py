"""Checks that a transactional step commits its SQL at most once, and that its outcome says whether it committed.

The step's transaction also inserts a row into the table quorate_marks, as proof of the commit. That row must eventually
be deleted. ``same_story.py`` checks what a canceled run does with the result of a committed step.
"""

import collections
import math

from simulator.laws.judge import Violation

_OUTCOME_RULE = "an outcome says whether its SQL has happened"
_TASK_RULE = "a transactional task is completed exactly if it has committed"


def check(judge):
    attempts = [
        attempt
        for attempt in judge.witness.attempts
        if attempt.transaction and attempt.transaction.committed_at < math.inf
    ]
    for step_id, count in collections.Counter(attempt.step_id for attempt in attempts).items():
        if count > 1:
            description = " and the ".join(str(attempt) for attempt in attempts if attempt.step_id == step_id)
            yield Violation("once", "the SQL of a step commits at most once", f"the {description} have committed")
    for attempt in attempts:
        yield from _check_commit(judge, attempt)
    committed_at = {attempt.token: attempt.transaction.committed_at for attempt in attempts}
    for segment in judge.journal_segments():
        for entry in segment.outcomes():
            is_result = entry.name in judge.program.transactional and entry.error is None
            if is_result and committed_at.get(entry.value.strip(), math.inf) > entry.stored_at:
                yield Violation(
                    "truth", _OUTCOME_RULE, f"{segment.history.name} has {entry.value:.40} before its commit"
                )


def _check_commit(judge, attempt):
    """Check that a committed attempt's result is in the journal.

    The result may be missing if an operator has ended the run or discarded the step.
    """
    segment = attempt.history.segment_at(attempt.began)
    outcomes = [
        entry
        for entry in segment.outcomes()
        if entry.kind == "step" and (entry.name, entry.arguments[0]) == (attempt.step, attempt.at)
    ]
    end = segment.entries.get("end")
    has_ended = end is not None and not (judge.was_ended_without_code(segment) and "operator" in end.error["message"])
    has_result = any(entry.error is None and entry.value.strip() == attempt.token for entry in outcomes)
    if not has_result and (outcomes or has_ended or segment.has_restarted):
        description = [entry.error["message"] if entry.error else entry.value[:40] for entry in outcomes]
        yield Violation("truth", _OUTCOME_RULE, f"the {attempt} has committed, but the journal has {description}")
    if has_ended and attempt.step in judge.story.workflows and end.error is not None:
        yield Violation("truth", _TASK_RULE, f"the {attempt} has committed, but its run has {end.write.status}")


def find_leftover_step_rows(judge):
    """Return a violation for each row that is still in quorate_marks, the table that proves the commits of steps."""
    database = judge.stage.app_database
    query = "SELECT workflow, run, entry FROM quorate_marks WHERE workflow <> ''"  # all but the database's id
    marks = [] if database is None else database.rows(query)
    return [Violation("nothing stays", "no mark stays", f"{name}/{id.decode()} has {key}") for name, id, key in marks]
