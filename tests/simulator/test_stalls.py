"""Which faults lead to a stall mark. ``test_planted_bugs.py`` has the stories of a stalled dispatcher and relay."""

import pytest

from simulator.playing.play import judge
from simulator.stories.story import Event
from simulator.subjects.stalls import STALL_AT, TASK, build_story

BACKLOG = Event(STALL_AT - 0.3, "enqueue", run=f"{TASK}/", count=24)


def play(*events, **settings):
    verdict = judge(build_story([BACKLOG, *events], **settings))
    assert verdict.violations == verdict.missed == []
    return verdict.transcript


def count_marks(*events, **settings):
    return sum(text.startswith("gets a stall mark") for *_, text in play(*events, **settings))


@pytest.mark.parametrize("action", ["pause", "isolate"])
def test_worker_blames_nobody_for_its_own_fault(action):
    assert count_marks(Event(STALL_AT, action, worker="executor", seconds=3)) == 0


def test_outage_of_the_store_marks_nobody():
    assert count_marks(Event(STALL_AT, "take_store_down", seconds=3), store="database") == 0


def test_dispatcher_stays_while_all_workers_are_busy():
    moments = [(STALL_AT + 0.401 * turn + 0.13 * worker, worker) for turn in range(10) for worker in range(3)]
    assert count_marks(*(Event(at, "block", worker=worker, seconds=0.4) for at, worker in moments)) == 0


def test_dispatcher_moves_only_once_if_each_next_one_stalls_too():
    stalls = [Event(STALL_AT + 1.2 * turn, "pause", worker="dispatcher") for turn in range(3)]
    assert count_marks(*stalls, Event(STALL_AT + 1, "enqueue", run=f"{TASK}/", count=18)) == 1


def test_two_workers_that_cannot_reach_each_other_keep_one_dispatcher():
    assert count_marks(Event(STALL_AT, "isolate", worker="executor", seconds=3), workers=2) == 1


def test_owner_that_is_always_slow_still_gives_its_tasks_out():
    """The second worker owns runs, but executes none."""
    blocks = [Event(STALL_AT + 0.51 * turn, "block", worker=1, seconds=0.5) for turn in range(60)]
    transcript = play(*blocks, workers=2, seconds=35, queues={"has_bystander": True}, commit_latency=0.02)
    assert max(at for at, _, text in transcript if text.startswith("ends the")) < blocks[-1].at
