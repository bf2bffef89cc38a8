"""The laws notice if ``Retry(on=)`` or ``keep_late=True`` is ignored."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.bugs.old_bugs import ATTEMPTS
from simulator.stories.story import Node
from simulator.test_judges import START, broken_laws, story

PICKY = Node("step", attempts=3, is_picky=True, plan=("fail", "give up"))
LATE = Node("step", attempts=2, keep_late=True, timeout=0.2, seconds=1)


@pytest.mark.parametrize(
    ("step", "edit"),
    [
        (PICKY, Edit("quorate.app.model.retry", "if self.on is None or isinstance(error, self.on):", "if True:")),
        (PICKY, Edit("quorate.app.model.retry", "if self.on is None or isinstance(error, self.on):", "if False:")),
        (LATE, Edit(ATTEMPTS, "KEEP_LATE if self._keeps_late() else None", "None")),
    ],
    ids=["all errors are retried", "no error is retried", "a late result is discarded"],
)
def test_judges_see_an_ignored_option(step, edit):
    assert broken_laws(story([step], START)) == set()
    with applied(Mutation("ignored-option", "", "", (edit,))):
        assert broken_laws(story([step], START))
