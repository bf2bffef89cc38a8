"""A stalled or dead worker delays only its own attempts. The law *stalls* checks that in each of these stories."""

import pytest

from simulator.playing.play import judge
from simulator.stories.story import Event
from simulator.subjects.stalls import STALL_AT, TASK, build_story

BACKLOG = Event(STALL_AT - 0.3, "enqueue", run=f"{TASK}/", count=24)
LATER = Event(STALL_AT + 0.5, "enqueue", run=f"{TASK}/later", after=0.5)


@pytest.mark.parametrize("action", ["pause", "block", "isolate", "cut_off"])
def test_others_execute_the_backlog_of_a_stalled_worker(action):
    verdict = judge(build_story([BACKLOG, Event(STALL_AT, action, worker="keeper", seconds=4), LATER]))
    assert verdict.violations == verdict.missed == []
    ends = [at for at, _, text in verdict.transcript if text.endswith("as completed")]
    assert len(ends) == 26
    assert sum(at > STALL_AT + 3 for at in ends) <= 1
