"""Workers join and hand slots over, with a fault injected at different moments of the hand-over."""

import collections
import gc

import pytest

from quorate.app.runtime.slot import OwnedSlot
from simulator.machines import seam, world
from simulator.playing.play import judge
from simulator.playing.stage import Stage
from simulator.stories.story import Event, Node, Story

IDLE = {"A": Node("workflow", [])}
TROUBLES = [
    {"action": "kill", "worker": 0},
    {"action": "kill", "worker": 1, "is_noticed": False},
    {"action": "cut_off", "worker": 1, "seconds": 6.0},
    {"action": "pause", "worker": 1, "seconds": 6.0},
    {"action": "reset", "worker": 1},
    {"action": "stop", "worker": 0},
]


def disturb_join(trouble, milliseconds):
    """Inject a fault some milliseconds after a worker starts to join. A join and its hand-over take about 60 ms."""
    calls = [Event(1 + number / 200, "call", account="abcd"[number % 4]) for number in range(20)]
    events = [Event(1, "join"), Event(1 + milliseconds / 1000, **trouble), *calls]
    verdict = judge(Story(IDLE, events, accounts={"slots": 8}, seconds=2.0, seed=milliseconds))
    assert not verdict.violations
    assert verdict.counts["effects"] > 5


@pytest.mark.parametrize("trouble", TROUBLES)
def test_join_may_be_disturbed(trouble):
    for milliseconds in (20, 40, 50):
        disturb_join(trouble, milliseconds)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("trouble", TROUBLES)
def test_join_may_be_disturbed_at_any_moment(trouble):
    for milliseconds in range(100):
        disturb_join(trouble, milliseconds)


def count_slots_in_memory():
    gc.collect()
    return sum(isinstance(value, OwnedSlot) and value.slot_id[0] == "Account" for value in gc.get_objects())


def count_slots_of_two_workers(slots):
    count_before, stage = count_slots_in_memory(), Stage(Story({}, [], accounts={"slots": slots}))
    for _ in range(2):
        stage.start_worker()
        stage.world.run(30.0)
    return count_slots_in_memory() - count_before


def test_worker_frees_the_slots_that_it_has_released():
    assert seam.isolated(count_slots_of_two_workers, 8) == 8


def replace_dead_workers(count, slots):
    stage = Stage(Story({}, [], accounts={"slots": slots}))

    def wait_until_balanced():
        names, plans = {worker.name for worker in stage.live_workers()}, stage.placement.plans["Account"]

        def is_balanced():
            owners = stage.placement.owners
            is_planned = plans and {member.name for member in plans[-1].members} == names
            return is_planned and owners == {("Account", slot): plans[-1].owner(slot) for slot in range(slots)}

        assert stage.world.run_until(is_balanced, 60.0)
        return dict(stage.placement.owners)

    for _ in range(count):
        stage.start_worker()
    old_owners = wait_until_balanced()
    assert max(collections.Counter(old_owners.values()).values()) <= -(-slots // count)
    killed_workers = stage.workers[7 : 8 + count // 50]
    for worker in killed_workers:
        worker.kill(is_noticed=True)
    new_owners, names = wait_until_balanced(), {worker.name for worker in killed_workers}
    assert {slot for slot in old_owners if old_owners[slot] != new_owners[slot]} == {
        slot for slot in old_owners if old_owners[slot] in names
    }
    assert not stage.placement.violations


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("count", "slots"), [(20, 64), pytest.param(500, 1024, marks=pytest.mark.slow)])
def test_many_workers_share_the_slots_and_replace_those_that_die(count, slots, monkeypatch):
    monkeypatch.setattr(seam, "PROCESSOR_SECONDS_MAX", 3000)
    monkeypatch.setattr(world, "PASSES_MAX", 3000 * count)  # each worker has a loop of its own
    seam.isolated(replace_dead_workers, count, slots)
