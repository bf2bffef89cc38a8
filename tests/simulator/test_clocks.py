"""Tasks keep their delays and pauses while one worker's clock is 45 s off, and the laws notice if they do not."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.bugs.planted_bugs import EXECUTOR
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story


def story(sign, plan=("retry later",), delays=(1,) * 8):
    clocks = [Event(0, "jump", worker=0, seconds=sign * 22.5), Event(0, "jump", worker=1, seconds=-sign * 22.5)]
    starts = [Event(12 + n / 1000, "start", run=f"T/r{n}", after=after) for n, after in enumerate(delays)]
    task = Node("task", [Node("step", plan=plan)])
    knobs = {"tasks.upkeep.BATCH_ROWS": 2}
    return Story({"T": task}, clocks + starts, queues={}, workers=2, seconds=20.0, knobs=knobs)


CROWDED = {"plan": ("fail",), "delays": (15,) * 8 + (1,) * 6}


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("options", [{}, CROWDED], ids=["RetryAfter", "retries behind long delays"])
def test_tasks_are_on_time(sign, options):
    assert not judge(story(sign, **options)).violations


BUGS = {
    "the pause that it asks for": Edit(EXECUTOR, "now() + self.engine.environment.clock_offsets.median", "now()"),
    "ends on time": Edit(EXECUTOR, "if entry.until is not None:", "if False:"),
    "health agrees": Edit("quorate.app.health.status", "if 2 * len(others) >", "if 0 * len(others) >"),
}


@pytest.mark.parametrize("rule", BUGS)
def test_laws_see_a_clock_that_is_ignored(rule):
    with applied(Mutation(rule, rule, "", (BUGS[rule],))):
        assert any(rule in found.rule for sign in (1, -1) for found in judge(story(sign)).violations)
