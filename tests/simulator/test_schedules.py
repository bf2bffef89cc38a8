"""Test cases with schedules pass all checks in ``laws/``, and ``laws/due_times.py`` detects deliberate bugs."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

COMPONENT = "quorate.app.schedules.component"
SET = Event(0, "schedule", every=1)
BUGS = {
    "a due time starts only one run": (
        Edit(COMPONENT, "await state.send(message)", "await state.send(message); record.after -= 1; "
             "record.active.clear(); schedule.started.clear(); wake_at = now + 0.4"),
        [SET],
    ),
    "each due time starts a run": (
        Edit(COMPONENT, "min(wake_at, now + FOREVER_SECONDS)", "wake_at + 1.5"),
        [Event(0, "schedule", every=1, overlap="allow", seconds=9)],
    ),
    "no due time after delete() starts a run": (
        Edit(COMPONENT, "await self.state.erase()", "self._now() > 1_800_001_010 and await self.state.erase()"),
        [SET, Event(1, "schedule", how="delete")],
    ),
    "no due time in a pause starts a run": (
        Edit(COMPONENT, "if paused != record.paused:", "if False:"), [SET, Event(1, "schedule", how="pause")],
    ),
    "runs overlap only if that is allowed": (
        Edit(COMPONENT, "if run.ended is not None:", "if True:"), [Event(0, "schedule", every=1, seconds=2.5)],
    ),
}  # fmt: skip
"""For each rule: an edit of Quorate's source that breaks the rule, and the events that expose the bug."""


@pytest.mark.parametrize("rule", BUGS)
def test_judge_sees_a_bug(rule):
    edit, events = BUGS[rule]
    story = Story({"A": Node("workflow", [])}, events, schedules={"retention": 0.01}, seconds=6)
    assert not judge(story).violations
    with applied(Mutation(rule, rule, "", (edit,))):
        assert rule in [violation.rule for violation in judge(story).violations]
