"""The requests of a large app, counted in simulated time."""

import itertools

import pytest

from quorate.app.tasks.execution.loop import ExecutionLoop
from simulator.generating.generator import generate_with_starts
from simulator.machines import seam
from simulator.playing.play import judge
from simulator.playing.traffic import count_traffic
from simulator.stories.story import Event, Node, Story
from simulator.subjects import queues

TASKS, SLOTS, WORKERS = 130, 16, 4


def test_requests_are_shared_by_many_slots_and_an_idle_app_costs_the_same_at_any_size():
    small, large = (seam.isolated(count_traffic, tasks, SLOTS, WORKERS) for tasks in (2, TASKS))
    extra = {part: large[part] - small[part] for part in large}
    # The upkeep looks for the stuck runs of each task after a worker has joined or left.
    for part, changes in (("start", 3), ("replace", 4), ("kill", 2), ("idle", 0)):
        assert large[part]["stuck reads"] <= changes * TASKS
        extra[part]["reads"] -= extra[part]["stuck reads"]
    # Otherwise only the first start has requests for each workflow, because it builds their indexes.
    assert extra["start"]["writes"] <= 2 * TASKS
    assert extra["start"]["reads"] <= 3 * TASKS
    share = TASKS * SLOTS // WORKERS
    for part, moved_slots in (("replace", 2 * share), ("kill", share)):
        assert 0 < extra[part]["writes"] <= moved_slots / 10
        assert extra[part]["reads"] <= moved_slots / 10
        assert large[part]["events"] <= 2 * moved_slots + 2 * TASKS + 10
    assert (large["idle"]["writes"], large["idle"]["events"]) == (0, 0)
    assert extra["idle"]["reads"] <= WORKERS


def test_worker_does_not_poll_in_a_loop_for_tasks_that_it_refuses(monkeypatch):
    """In this story, a worker may execute neither of two tasks that share a limit."""

    async def count_turns(self, take_turn=ExecutionLoop._take_turn):
        if next(turns) > 2000:
            raise SystemExit("a worker polls without a pause")
        await take_turn(self)

    turns = itertools.count()
    monkeypatch.setattr(ExecutionLoop, "_take_turn", count_turns)
    tasks = {task: Node("task", [Node("step", seconds=8, limit=True, concurrency=1)]) for task in "TU"}
    starts = [Event(0.2 * number, "start", run=f"{task}/q{number}") for number, task in enumerate("TU" * 3)]
    story = Story(tasks, starts, pool={"rate": (2, 1.0)}, queues={"concurrency": 3}, knobs=queues.KNOBS)
    assert not judge(story).violations


@pytest.mark.slow
def test_limit_does_not_write_in_a_loop_while_the_store_is_full():
    """The simulator gives this story up if the workers reopen their streams without a pause."""
    assert not judge(generate_with_starts(3003544)).violations
