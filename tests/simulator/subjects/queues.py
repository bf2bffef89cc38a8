"""Adds declared queues to a story: two more tasks, a backlog of their runs, pauses, and faults at their claims.

``laws/queues.py`` checks them. No workflow starts these tasks, so the rest of the story stays as it is.
"""

from simulator.generating.features import FAULTS, Features
from simulator.generating.plot import Plot
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story

SEEDS = range(1_000_000, 1_000_068)
"""From the first of these seeds on, a story has nothing but queues. Below it, each odd seed has them too."""
BUSY_SEEDS = range(1_000_040, 2_000_000, 2)
"""These seeds have a long backlog, and events that aim at the moments in which a task is claimed."""
CROWDED_SEEDS = range(1_000_061, 2_000_000, 2)
"""In these seeds, many steps and tasks wait at one limit, and the workers have room for all of them."""
KNOBS = {
    "tasks.execution.lanes.SURVEY_LANES": 1,
    "tasks.execution.lanes.KNOWN_LANES_MAX": 3,
    "tasks.execution.completer.BATCH_CHANGES_MAX": 1,
    "tasks.upkeep.BATCH_ROWS": 1,
    "tasks.erasure.BATCH_ROWS": 2,
    "tasks.stores.keys_moves.MOVE_ROUTES_MAX": 0,
}
"""With these, a backlog of a few tasks needs several surveys and batches. The last one has rows claimed as on etcd."""
_PLANS = [("fail",), ("fail",), ("fail",) * 2, ("retry later",), ("decline",), ("give up",)]


def draw_story(seed, settings):
    """Return a story with only queues."""
    features = Features(f"{seed}/alone", {"moves": 1})
    settings = settings | {"seed": seed, "seconds": 15.0, "workers": features.one_of(1, 2, 3, 3)}
    if seed in BUSY_SEEDS:
        return _draw_busy_story(features, settings)
    if seed in CROWDED_SEEDS:
        return _draw_crowded_story(features, settings)
    settings |= features.maybe(0.4, pool=[{"concurrency": 1}, {"per_group": 1}, {"rate": (2, 1.0)}])
    if features.happens(0.3):
        settings |= {"outbox": {"dialect": "postgresql"}}
        settings["knobs"] |= {"database.relay.IDLE_SECONDS": 0.5}
    events = Plot(features, 15.0).deployments() if features.happens(0.3) else []
    return add_to(Story({}, events, **settings), features.one_of(8, 14, 20), features.one_of(0, 0, 1, 2, 4))


def _draw_busy_story(features, settings):
    """Return a story whose backlog outlasts its faults, because the order is checked only while it is calm."""
    settings |= {"workers": 2, "latency": features.one_of(0.01, 0.03)}
    story = add_to(Story({}, [], **settings), run_count=20)
    for task in QUEUED_TASKS:
        story.workflows[task].blocks[0][0].options["seconds"] = 2
        story.workflows[task].options.pop("queue", None)
    draw_events = features.one_of(_draw_late_starts, _draw_lost_claims, _draw_lost_executor)
    events = sorted([*story.events, *draw_events(features)], key=lambda event: event.at)
    return Story(story.workflows, events, **story.settings)


def _draw_crowded_story(features, settings):
    """Return a story without faults, in which most of the work belongs to one group."""
    step = Node("step", seconds=1, limit=True)
    workflows = {"A": Node("workflow", [step], slots=2)} | {task: Node("task", [step]) for task in QUEUED_TASKS}
    events = [
        Event(
            features.between(0.0, 4.0), "start", run=f"{features.one_of('A', 'A', *QUEUED_TASKS)}/c{number}",
            group=features.one_of("x", "x", "x", "y"), **features.maybe(0.25, priority=[1]),
        )
        for number in range(16)
    ]  # fmt: skip
    pool = features.one_of(
        {"concurrency": 1}, {"concurrency": 1}, {"rate": (1, 1.0)}, {"concurrency": 2, "per_group": 1}
    )
    settings |= {"pool": pool, "queues": {"concurrency": 5}, "latency": 0.001, "commit_latency": 0.005}
    return Story(workflows, sorted(events, key=lambda event: event.at), **settings)


def _draw_late_starts(features):
    """Return starts that arrive when a worker has just got room, and has not claimed yet."""
    return [
        Event(features.between(1.0, 8.0), "start", run=f"{task}/late{number}", cue="attempt ends", of=f"{task}/")
        for number, task in enumerate([*QUEUED_TASKS] * 3)
    ]


def _draw_lost_claims(features):
    """Return faults after which a worker does not know whether it has claimed a row."""
    fates = "unanswered", "unanswered", "overtaken", "lost", "slow"
    return [
        Event(features.between(0.0, 8.0), "spoil", cue="claim", fate=features.one_of(*fates), seconds=seconds)
        for seconds in (0.0, 0.3, 2.0)
    ]


def _draw_lost_executor(features):
    """Return a fault that ends a worker's session in the middle of an attempt."""
    return [Event(features.between(0.0, 3.0), features.one_of("kill", "end_session"), cue="attempt", delay=1.0)]


def add_to(story, run_count=5, fault_count=0):
    """Return the story with the tasks, so many runs of them, and so many more faults."""
    features = Features(f"{story.seed}/queues", {"moves": 1})
    features.options = {"groups"} if features.happens(0.7) else set()
    plot = Plot(features, story.seconds)
    plot.runs = [f"{features.one_of(*QUEUED_TASKS)}/q{number}" for number in range(run_count)]
    tasks = {name: _draw_task(features, story, may_crash=fault_count > 0) for name in QUEUED_TASKS}
    events, last_start = list(story.events), features.one_of(0.3, 2.0, 6.0)
    for run in plot.runs:
        events.append(plot.start(features.between(0.0, last_start), run))
        events[-1].options |= features.maybe(0.12, after=[0.5, 3], deadline=[0.5, 4])
    for _ in range(features.one_of(0, 1, 3)):
        kind = features.one_of("cancel", "cancel", "end", "resume", "repair", "status", "result")
        events += plot.requests(kind, features.one_of(*plot.runs))
    if features.happens(0.3):
        options = features.maybe(0.5, task=QUEUED_TASKS, seconds=[5.0])
        events.append(Event(features.between(0.0, last_start), "pause_queue", **options))
    events += [plot.fault(features.pick(FAULTS)) for _ in range(fault_count)]
    queues = {"concurrency": features.one_of(1, 1, 2)} | features.maybe(0.2, threads=[1, 2], has_bystander=[True])
    knobs = story.knobs | {name: value for name, value in KNOBS.items() if features.happens(0.3)}
    events.sort(key=lambda event: event.at)
    return Story(story.workflows | tasks, events, **story.settings | {"queues": queues, "knobs": knobs})


def _draw_task(features, story, may_crash):
    options = {"seconds": features.one_of(0.05, 0.5, 1, 2)}
    options |= features.maybe(0.4, attempts=[1, 2, 3], plan=_PLANS, limit=[True], is_selective=[True])
    options |= features.maybe(0.12, concurrency=[1], timeout=[1.5], on_exhausted=["stuck"])
    if may_crash and features.happens(0.1):
        options |= {"plan": ("crash",), "is_selective": True}
    if (story.outbox or {}).get("dialect") == "postgresql":
        options |= features.maybe(0.6, transaction=[True])
    declaration = features.maybe(0.2, queue=["other"])
    return Node("task", [Node("step", **options)], retention=features.one_of(3, 3000, 3000), **declaration)
