"""A fault lasts as long as its event says, because the laws excuse its effects for that long."""

import pytest

from simulator.machines import seam
from simulator.playing.faults import Faults
from simulator.playing.stage import Stage
from simulator.stories.story import Story

IS_ACTIVE = {
    "pause": lambda stage: stage.workers[0].paused_until > stage.world.now,
    "block": lambda stage: stage.workers[0].blocked_until > stage.world.now,
    "cut_off": lambda stage: stage.workers[0].cut_off_until > stage.world.now,
    "isolate": lambda stage: stage.workers[0].isolated_until > stage.world.now,
    "lag": lambda stage: stage.workers[0].slow_until > stage.world.now,
    "outage": lambda stage: stage.workers[0].connection.cut_off,
    "promote": lambda stage: stage.workers[0].connection.cut_off,
    "fill_store": lambda stage: stage.store_database.is_full,
    "fail_reads": lambda stage: stage.store_database.flaky_until > stage.world.now,
    "take_store_down": lambda stage: stage.store_database.down_until > stage.world.now,
}


def watch_overlapping_faults(action, durations):
    """Inject a fault once for each duration. Return whether it is active two seconds later, and four seconds later."""
    stage = Stage(Story({}, [], store="database"))
    stage.start_worker()
    inject, states = getattr(Faults(stage), action), []
    for seconds in durations:
        inject(seconds=seconds)
    for _ in range(2):
        stage.world.run(2.0)
        states.append(IS_ACTIVE[action](stage))
    return states


@pytest.mark.parametrize("durations", [(3.0, 1.0), (1.0, 3.0)])
@pytest.mark.parametrize("action", IS_ACTIVE)
def test_short_fault_does_not_end_a_longer_one(action, durations):
    assert seam.isolated(watch_overlapping_faults, action, durations) == [True, False]
