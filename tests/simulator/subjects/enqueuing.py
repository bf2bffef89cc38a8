"""Lets the tasks of a story arrive by ``enqueue``, and adds faults that aim at their rows."""

from simulator.generating.features import Features
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Story

SEEDS = range(2_000_000, 2_000_040)
"""From the first of these seeds on, each story has more rows and faults. Even ones have only queues besides."""
KNOBS = {"tasks.intake.enqueuing.BATCH_ROWS": 2}


def replace_starts(story):
    """Return the story with none, half or all of the requests that start a task turned into ``enqueue``."""
    features = Features(f"{story.seed}/enqueue", {"moves": 1})
    share, events = features.one_of(0, 0, 0.5, 1, 1), []
    for event in story.events:
        is_start = event.action in ("start", "execute")
        is_task = is_start and story.workflows[event.options["run"].partition("/")[0]].kind == "task"
        if is_task and features.happens(share):
            options = {name: value for name, value in event.options.items() if name != "timeout"}
            events.append(Event(event.at, "enqueue", **options))
            events[-1].options |= {"then": "result"} if event.action == "execute" else {}
        else:
            events.append(event)
    return Story(story.workflows, events, **story.settings)


def add_to(story):
    """Return a story that has queues with more tasks that are enqueued, and with faults on their way."""
    features, events = Features(f"{story.seed}/enqueuing", {"moves": 1}), list(story.events)

    def random_time():
        return round(story.seconds * 0.8 * features.rng.random() ** 1.5, 2)

    for _ in range(features.one_of(2, 4, 7)):
        run = f"{features.one_of(*QUEUED_TASKS)}/e{features.rng.randrange(8)}"
        events.append(draw_request(features, random_time(), run))
    events += [draw_fault(features, features.one_of(0.0, random_time())) for _ in range(features.one_of(0, 1, 2, 4))]
    if features.happens(0.4):
        story.workflows[features.one_of(*QUEUED_TASKS)].options["retention"] = 0
    for node in story.nodes():  # is_behind_flag is not allowed with the faults above; see generator._make_consistent
        node.options.pop("is_behind_flag", None)
    events.sort(key=lambda event: event.at)
    return Story(story.workflows, events, **story.settings | {"knobs": story.knobs | draw_knobs(features)})


def draw_knobs(features):
    return {name: value for name, value in KNOBS.items() if features.happens(0.35)}


def draw_request(features, at, run):
    options = features.maybe(0.2, count=[2, 5], via=[0, 1], priority=[1, -1], group=["x", "y"])
    options |= features.maybe(0.15, after=[0.3, 2], deadline=[0.3, 4])
    if "count" not in options:
        options |= features.maybe(0.3, input=[1], then=["status", "cancel", "result"])
    return Event(at, "enqueue", run=run, **options)


def draw_fault(features, at):
    """Return a fault at a moment between the write of a row and the erasure of its run."""
    action = features.one_of("kill", "kill", "pause", "stop", "reset", "end_session", "spoil", "spoil")
    options = {"seconds": features.one_of(0.3, 2.0, 7.0)} if action in ("pause", "spoil") else {}
    if action == "spoil":
        options["cue"] = features.one_of("row", "commit", "claim", "claim")
        options["fate"] = features.one_of("slow", "refused", "lost", "unanswered", "overtaken")
    else:
        options["cue"] = features.one_of("commit", "executing", "claim", "erased")
        options |= features.maybe(0.5, worker=["keeper"])
    return Event(at, action, **options, **features.maybe(0.4, skip=[1, 2]))
