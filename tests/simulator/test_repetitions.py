"""The laws notice if something that is repeated days later takes effect twice, is dropped, or overtakes another."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.bugs.old_bugs import ATTEMPTS
from simulator.subjects import repetitions
from simulator.test_judges import broken_laws

SWEEPS = "quorate.app.cleanup.sweeps"
NO_ORIGIN = Edit(SWEEPS, "return result.origin is not None and", "return False and")
BUGS = {
    "a signal counts twice": (repetitions.signal, Edit(SWEEPS, 'result.role == "signal"', "False")),
    "a task is dropped": (repetitions.key, Edit("quorate.app.runtime.incoming", "not call_id.is_from_key:", "True:")),
    "a task runs twice": (repetitions.resume, Edit("quorate.app.tasks.erasure", " and repeats[row.origin]", " and 0")),
    "the call of a step counts twice": (repetitions.resume, NO_ORIGIN),
    "a nested call counts twice": (repetitions.message, NO_ORIGIN),
    "a message is overtaken": (repetitions.message, Edit("quorate.app.delivery.outbox", "policy.keep_order", "False")),
    "a late result is discarded": (repetitions.late, Edit(ATTEMPTS, "(has_attempts and", "(False and")),
}


@pytest.mark.parametrize("kind", repetitions.KINDS)
def test_late_repetition_keeps_the_laws(kind):
    assert broken_laws(repetitions.build_story(kind)) == set()


@pytest.mark.parametrize("name", BUGS)
def test_judges_see_a_wrong_repetition(name):
    kind, edit = BUGS[name]
    with applied(Mutation("wrong-repetition", "", "", (edit,))):
        assert "once" in broken_laws(repetitions.build_story(kind))
