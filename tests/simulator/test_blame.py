"""A fault of a worker that has no part in a task hides no bug from the laws."""

import pytest

from simulator.bugs.mutations import applied
from simulator.bugs.planted_bugs import PLANTED_BUGS
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

MUTATIONS = {mutation.name: mutation for mutation in PLANTED_BUGS}
RUNS = [f"T/r{number}" for number in range(5)]
STARTS = [Event(0.3 + 0.1 * number, "start", run=run, priority=number) for number, run in enumerate(RUNS)]
CASES = {
    # With has_bystander, the second worker executes no task of the queue.
    "cancel-misses-executor": (
        "a cancel reaches the executor",
        [*STARTS, Event(0.9, "pause", worker=1, seconds=0.1), *(Event(1, "cancel", run=run, via=0) for run in RUNS)],
    ),
    "priorities-are-reversed": ("higher priorities go first", [Event(0, "kill", worker=2, down=30.0), *STARTS]),
}


@pytest.mark.parametrize("bug", CASES)
def test_bug_is_seen_beside_the_fault_of_a_bystander(bug):
    rule, events = CASES[bug]
    task = Node("task", [Node("step", seconds=3)])
    story = Story({"T": task}, events, queues={"has_bystander": True}, workers=3)
    assert not judge(story).violations
    with applied(MUTATIONS[bug]):
        assert rule in {violation.rule for violation in judge(story).violations}
