"""Generates small stories in which tasks keep arriving while a worker stalls, often repeatedly."""

from simulator.generating.features import Features
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story

SEEDS = range(9_000_000, 9_000_040)
TASK = QUEUED_TASKS[0]
STALL_AT = 3.0
"""By this time, the first run has ended."""
_SECOND_FAULTS = ("pause", "block", "isolate", "cut_off", "lag", "outage", "kill", "stop", "end_session", "reset")


def build_story(events, *, retention=60, **settings):
    """Return a story with a short task, of which each worker executes one at a time."""
    workflows = {TASK: Node("task", [Node("step", seconds=0.1)], retention=retention)}
    settings = {"workers": 3, "seconds": 12.0, "queues": {"concurrency": 1}, "has_local_node": False} | settings
    return Story(workflows, [Event(0.0, "enqueue", run=f"{TASK}/first"), *events], **settings)


def draw_story(seed, settings):
    features = Features(f"{seed}/stall", {"moves": 1})
    role, action = features.one_of("keeper", 1), features.one_of("pause", "pause", "block", "kill", "isolate")
    options = {"down": 8.0} if action == "kill" else {"seconds": features.one_of(0.4, 2.0, 4.0, 4.0, 7.0)}
    events = [Event(STALL_AT, action, worker=role, **options), Event(STALL_AT, "enqueue", run=f"{TASK}/", count=6)]
    for _ in range(features.one_of(4, 8)):
        at, run = STALL_AT + features.between(-0.3, features.one_of(1.0, 6.0)), f"{TASK}/s{features.rng.randrange(8)}"
        options = features.maybe(0.2, group=["x"], priority=[1], after=[1])
        events.append(Event(at, features.one_of("start", "enqueue"), run=run, **options))
    for _ in range(features.one_of(0, 1, 2, 3)):
        at, action = STALL_AT + features.between(0.0, 5.0), features.one_of(*_SECOND_FAULTS)
        options = {"seconds": 3.0} if action == "outage" else {"worker": features.one_of("keeper", 1, 2)}
        events.append(Event(at, action, **options))
    settings = settings | {"seed": seed, "workers": features.one_of(2, 3, 3, 4)}
    return build_story(sorted(events, key=lambda event: event.at), retention=features.one_of(0, 60), **settings)
