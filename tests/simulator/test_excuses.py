"""An excuse lasts only as long as its cause: each story has a cause at one time, and a bug at another."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.bugs.old_bugs import OLD_BUGS
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story
from simulator.test_schedules import BUGS as SCHEDULE_BUGS

EDITS = {mutation.name: mutation.edits for mutation in OLD_BUGS}
IGNORED_PAUSE = [Edit("quorate.app.limits.server", "0.0 if seconds is None else max(", "0.0 if True else max(")]
MEMBERSHIP = "quorate.app.placement.membership"
START = Event(0, "start", run="A/r1")


def story(statements, *events, **settings):
    return Story({"A": Node("workflow", statements, retention=5)}, list(events), **settings)


CASES = {
    "within a group, the task that was due first goes first; after a freeze": (
        EDITS["newest-task-goes-first"],
        Story(
            {"T": Node("task", [Node("step", seconds=1)])},
            [Event(1, "pause", seconds=1), *(Event(9 + n / 10, "start", run=f"T/r{n}") for n in range(7))],
            workers=1, seconds=13, queues={"concurrency": 1},
        ),
    ),
    "no attempt begins before its pause has passed": (
        EDITS["retry-has-no-pause"],
        story([Node("step", attempts=2, plan=("fail",))], START, Event(3, "jump", seconds=20), seconds=4),
    ),
    "an acknowledged pause holds": (
        IGNORED_PAUSE,
        story(
            [Node("step", limit=True)], Event(0, "resume_limit", limit="pool"),
            Event(1, "pause_limit", limit="pool", seconds=3), Event(2, "start", run="A/r1"),
            pool={"concurrency": 1}, seconds=3,
        ),
    ),
    "runs overlap only if that is allowed": (
        [SCHEDULE_BUGS["runs overlap only if that is allowed"][0]],
        story(
            [], Event(0, "schedule", every=1, overlap="allow"), Event(0.2, "schedule", how="delete"),
            Event(0.4, "schedule", every=1, seconds=2.5), schedules={"retention": 0.01}, seconds=6,
        ),
    ),
    "a result means that the call is stored": (
        [Edit("simulator.stories.accounts", "await self.state.put(self.effects)", "pass")],
        story(
            [], Event(0, "call", method="close", arguments=(False,)), Event(1, "call"),
            accounts={"pipeline": True}, seconds=2,
        ),
    ),
    "an acknowledged pause holds; after a request has failed": (
        IGNORED_PAUSE,
        story(
            [Node("step", limit=True)], Event(0, "outage", seconds=40), Event(0.1, "resume_limit", limit="pool"),
            Event(60, "pause_limit", limit="pool", seconds=3), Event(61, "start", run="A/r1"),
            pool={"concurrency": 1}, seconds=62,
        ),
    ),
    "steps with higher priorities go first": (
        [Edit("quorate.app.limits.order", "self._priorities[-1]", "self._priorities[0]")],
        story(
            [Node("step", limit=True, seconds=8)], START,
            *(Event(0.5, "start", run=f"A/p{priority}", priority=priority) for priority in (1, 2)),
            Event(1, "pause", seconds=0.1), pool={"concurrency": 1}, workers=1,
        ),
    ),
    "a stopping worker does not join again": (
        [
            Edit(MEMBERSHIP, "if self._is_stopping and not self._keeps_attempts():", "if False:"),
            Edit(MEMBERSHIP, "if is_ready or not self._keeps_attempts() or", "if is_ready or"),
        ],
        story(
            [Node("step")], START, Event(3, "outage", seconds=3), Event(3.1, "stop"), Event(5, "promote", seconds=1),
            workers=1, stop_seconds=20,
        ),
    ),
}  # fmt: skip
"""For each rule, and a remark after a semicolon: the edits that break it, and a story."""


@pytest.mark.parametrize("case", CASES)
def test_cause_at_another_time_hides_no_bug(case):
    (edits, story), rule = CASES[case], case.partition(";")[0]
    assert not judge(story).violations
    with applied(Mutation(rule, rule, "", tuple(edits))):
        assert rule in {violation.rule for violation in judge(story).violations}
