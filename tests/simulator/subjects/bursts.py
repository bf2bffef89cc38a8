"""Generates small stories about quick work: tasks that are claimed in batches, and free permits of a limit.

Both need a calm app and short steps, which independent random choices rarely give. A fault then hits the short way.
"""

from simulator.generating.features import Features
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story

SEEDS = range(10_000_000, 10_000_040)
"""From the first of these seeds on, even ones have tasks, and odd ones have runs with a limit."""
QUICK, OTHER = QUEUED_TASKS
BURST_AT = 3.0
"""By this time, the workers are idle, and a limit grants its permits directly."""
_FAULTS = ("kill", "kill", "stop", "drain", "pause", "end_session", "reset", "isolate", "cut_off", "spoil", "spoil")


def story_of_tasks(events, *, seconds=0.004, other_seconds=0.004, **settings):
    """Return a story with two tasks of one queue, whose attempts take so many seconds."""
    workflows = {
        task: Node("task", [Node("step", seconds=duration)], retention=3)
        for task, duration in ((QUICK, seconds), (OTHER, other_seconds))
    }
    settings = {"workers": 2, "seconds": 8.0, "queues": {"concurrency": 1}} | settings
    return Story(workflows, [Event(0.0, "enqueue", run=f"{QUICK}/first"), *events], **settings)


def story_of_runs(events, *, statements=None, **settings):
    """Return a story with a short workflow A and a longer one B, which share a limit."""
    workflows = {
        "A": Node("workflow", statements or [Node("step", seconds=0.05)], limit=True, retention=3),
        "B": Node("workflow", [Node("step", seconds=0.3), Node("sleep", seconds=2)], limit=True, retention=3),
    }
    return Story(workflows, events, **{"workers": 2, "seconds": 10.0, "gate": {"concurrency": 2}} | settings)


def draw_story(seed, settings):
    features = Features(f"{seed}/burst", {"moves": 1})
    settings = settings | {"seed": seed, "workers": features.one_of(1, 2, 2, 3)}
    story = (_draw_runs if seed % 2 else _draw_tasks)(features, settings)
    story.events.sort(key=lambda event: event.at)
    return story


def _draw_tasks(features, settings):
    options = features.maybe(0.3, group=["x"], priority=[1])
    events = [Event(BURST_AT, "enqueue", run=f"{QUICK}/", count=features.one_of(12, 24, 40), **options)]
    for number in range(features.one_of(2, 4, 6)):
        at, run = BURST_AT + features.between(0.0, 0.15), f"{features.one_of(QUICK, OTHER)}/e{number}"
        options = features.maybe(0.3, group=["x", "y"], priority=[1, -1]) | features.maybe(0.1, after=[0.1])
        action = features.one_of("enqueue", "enqueue", "start")
        if action == "enqueue":
            options |= features.one_of({}, {"count": 6}, {"then": features.one_of("cancel", "status", "result")})
        events.append(Event(at, action, run=run, **options))
    events += [Event(BURST_AT + 0.05, features.one_of("pause_queue", "join"))] * features.happens(0.3)
    events += [_draw_fault(features, f"{QUICK}/", 10) for _ in range(features.one_of(0, 0, 1, 2))]
    queues = {"concurrency": features.one_of(1, 1, 2)} | features.maybe(0.15, has_bystander=[True], threads=[1])
    return story_of_tasks(events, other_seconds=features.one_of(0.004, 0.3, 1.5), queues=queues, **settings)


def _draw_runs(features, settings):
    events, at = [], BURST_AT
    for number in range(features.one_of(4, 6, 8)):
        at, run = at + features.one_of(0.0, 0.02, 0.2, 0.2, 1.2), f"{features.one_of('A', 'A', 'B')}/r{number}"
        options = features.maybe(0.3, group=["x"], priority=[1]) | features.maybe(0.1, deadline=[0.1])
        events.append(Event(at, features.one_of("start", "execute"), run=run, **options))
        events += [Event(at + 0.03, features.one_of("cancel", "end", "resume"), run=run)] * features.happens(0.15)
    events += [Event(BURST_AT + 0.3, "pause_limit", limit="gate", seconds=1.0)] * features.happens(0.15)
    events += [_draw_fault(features, features.one_of("A/", "limit:"), 3) for _ in range(features.one_of(0, 1, 2, 3))]
    step = Node("step", seconds=features.one_of(0.05, 0.05, 1.0))
    statements = features.one_of(
        [step], [step], [Node("leave"), step], [step, Node("restart", rounds=1)],
        [Node("step", attempts=1, plan=("fail",))],
    )  # fmt: skip
    gate = features.one_of({"concurrency": 1}, {"concurrency": 2}, {"concurrency": 4}, {"per_group": 2})
    return story_of_runs(events, statements=statements, gate=gate, **settings)


def _draw_fault(features, prefix, skip_max):
    """Return a fault of the worker that makes one of the next commits of the keys with a prefix."""
    action = features.one_of(*_FAULTS)
    cue = {"cue": "commit" if action == "spoil" else features.one_of("commit", "landed"), "of": prefix}
    options = {"seconds": features.one_of(0.3, 2.0, 7.0)} if action in ("pause", "isolate", "cut_off", "spoil") else {}
    if action == "spoil":
        options["fate"] = features.one_of("slow", "refused", "lost", "unanswered", "overtaken")
    return Event(BURST_AT, action, **cue, **options, skip=features.rng.randrange(skip_max))
