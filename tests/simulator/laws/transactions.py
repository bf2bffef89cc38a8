"""The SQL of a step commits at most once, and its outcome says whether it has. No mark stays.

What a canceled run does with the result of a committed step is a matter of the reference model.
"""

import collections
import math

from simulator.laws.judge import Violation

_OUTCOME = "an outcome says whether its SQL has happened"
_TASK = "a transactional task is completed exactly if it has committed"


def check(judge):
    attempts = [one for one in judge.witness.attempts if one.transaction and one.transaction.committed_at < math.inf]
    for step_id, count in collections.Counter(attempt.step_id for attempt in attempts).items():
        if count > 1:
            shown = " and the ".join(str(attempt) for attempt in attempts if attempt.step_id == step_id)
            yield Violation("once", "the SQL of a step commits at most once", f"the {shown} have committed")
    for attempt in attempts:
        yield from _check_commit(judge, attempt)
    committed_at = {attempt.token: attempt.transaction.committed_at for attempt in attempts}
    for chapter in judge.chapters():
        for entry in chapter.outcomes():
            is_result = entry.name in judge.program.transactional and entry.error is None
            if is_result and committed_at.get(entry.value.strip(), math.inf) > entry.stored_at:
                yield Violation("truth", _OUTCOME, f"{chapter.life.name} has {entry.value:.40} before its commit")


def _check_commit(judge, attempt):
    """Only an operator, who ends a run or lets it forget an open step, leaves a commit without its outcome."""
    chapter = attempt.life.chapter_at(attempt.began)
    outcomes = [
        entry
        for entry in chapter.outcomes()
        if entry.kind == "step" and (entry.name, entry.arguments[0]) == (attempt.step, attempt.at)
    ]
    end = chapter.entries.get("end")
    has_ended = end is not None and not (judge.was_cut_short(chapter) and "operator" in end.error["message"])
    has_result = any(entry.error is None and entry.value.strip() == attempt.token for entry in outcomes)
    if not has_result and (outcomes or has_ended or chapter.has_restarted):
        shown = [entry.error["message"] if entry.error else entry.value[:40] for entry in outcomes]
        yield Violation("truth", _OUTCOME, f"the {attempt} has committed, but the journal has {shown}")
    if has_ended and attempt.step == judge.program.task and end.error is not None:
        yield Violation("truth", _TASK, f"the {attempt} has committed, but its run has {end.write.status}")


def find_marks(judge):
    database = judge.stage.team_database
    marks = [] if database is None else database.rows("SELECT workflow, run, entry FROM quorate_marks")
    return [Violation("nothing stays", "no mark stays", f"{name}/{id.decode()} has {key}") for name, id, key in marks]
