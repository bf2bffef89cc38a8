"""The laws detect bugs that are put into early erasure."""

import pytest

from quorate.app.history import early, eraser, oldest
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

BUGS = {
    "with room": ([], [], [(early, "ERASE_ABOVE_SHARE", 0.0)]),
    "failed": (
        ["fail"],
        [Event(1, "crowd_store", seconds=5)],
        [(oldest, "ERASABLE_STATUSES", ("failed",)), (eraser, "ERASABLE_STATUSES", ("failed",))],
    ),
}


@pytest.mark.parametrize(("plan", "events", "patches"), BUGS.values(), ids=BUGS)
def test_law_sees_a_run_that_is_erased_too_soon(plan, events, patches, monkeypatch):
    workflow = Node("workflow", [Node("step", attempts=1, plan=plan)], min_retention=0)
    story = Story({"A": workflow}, [Event(0, "start", run="A/r1"), *events])
    assert not judge(story).violations
    for patch in patches:
        monkeypatch.setattr(*patch)
    assert "a run is kept for its retention" in {violation.rule for violation in judge(story).violations}
