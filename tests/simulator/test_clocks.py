"""Tasks keep their delays and pauses while one worker's clock is 45 s off, and the laws notice if they do not."""

import pytest

from quorate.app.health import status
from quorate.app.tasks.dispatch import timers
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.workflows.attempts.handover import RemoteAttempt
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story


def story(sign, plan=("retry later",), delays=(1,) * 8):
    clocks = [Event(0, "jump", worker=0, seconds=sign * 22.5), Event(0, "jump", worker=1, seconds=-sign * 22.5)]
    starts = [Event(12 + n / 1000, "start", run=f"T/r{n}", after=after) for n, after in enumerate(delays)]
    task = Node("task", [Node("step", plan=plan)], slots=4)
    knobs = {"tasks.dispatch.windows.LANE_ROWS_MAX": 2}
    return Story({"T": task}, clocks + starts, queues={}, workers=2, seconds=20.0, knobs=knobs)


CROWDED = {"plan": ("fail",), "delays": (15,) * 8 + (1,) * 6}


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("options", [{}, CROWDED], ids=["RetryAfter", "retries behind long delays"])
def test_tasks_are_on_time(sign, options):
    assert not judge(story(sign, **options)).violations


BUGS = {
    "the dispatcher's clock": ((Messenger, "clock_offset", lambda *_: 0.0), {}, "ends on time"),
    "the executor's clock": ((RemoteAttempt, "_convert_times", lambda *_: None), {}, "the pause that it asks for"),
    "a window full of early rows": ((timers, "EARLY_ROWS_MAX", 0), CROWDED, "ends on time"),
    "silent health": ((status, "_judge_clocks", lambda _: ()), {}, "health agrees"),
}


@pytest.mark.parametrize(("patch", "options", "rule"), BUGS.values(), ids=BUGS)
def test_laws_see_a_clock_that_is_ignored(patch, options, rule, monkeypatch):
    monkeypatch.setattr(*patch)
    assert any(rule in found.rule for sign in (1, -1) for found in judge(story(sign, **options)).violations)
