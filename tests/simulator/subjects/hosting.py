"""Adds the faults that cost a worker its session but not its attempts, and work that is long enough to span them.

A story gets one such *incident*, and often a second fault or a request during the wait for the absent workers.
``laws/keeping.py`` and ``laws/absences.py`` check what follows.
"""

from simulator.generating.features import Features
from simulator.generating.plot import Plot
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story

SEEDS = range(3_000_000, 3_000_120)
"""From the first of these seeds on, each story has an incident. All but every eighth are small."""
MIXED_SEEDS = range(700, 1_000_000)
MIXED_SHARE = 0.3
"""The share of ``MIXED_SEEDS`` whose stories have an incident."""
SETTLED_SECONDS = 10.0
"""After this time, the first workers know that there has been no outage."""
_INCIDENTS = {"outage": 5, "promote": 2, "freeze": 6, "cut_off": 2, "kill": 2, "end_session": 1, "store": 3}
_SECOND_EVENTS = {
    "kill": 4, "stop": 3, "deploy": 2, "join": 1, "drain": 0.5, "cancel": 3, "end": 2, "status": 1, "spoil": 3,
    "isolate": 1, "reset": 1, "incident": 3,
}  # fmt: skip


def draw_story(seed, settings):
    """Return a small story, in which all work is in progress when the incident begins."""
    features = Features(f"{seed}/small", {"moves": 1})
    settings = settings | {"seed": seed, "seconds": 0.0, "workers": features.one_of(1, 2, 2, 2, 3)}
    settings |= features.maybe(0.3, pool=[{"concurrency": 2}, {"per_group": 1}, {"rate": (3, 1.0)}])
    if features.happens(0.15):
        settings |= {"outbox": {"dialect": "postgresql"}}
    workflows = {}
    if features.happens(0.7):
        workflows["A"] = Node("workflow", _draw_statements(features, settings), slots=2, retention=50)
    if not workflows or features.happens(0.4):
        workflows[QUEUED_TASKS[0]] = Node("task", [_draw_step(features, settings)], retention=50)
        settings["queues"] = {"concurrency": features.one_of(1, 2, 3)}
    begin, events = features.one_of(0.0, SETTLED_SECONDS), []
    for number in range(features.one_of(2, 3, 4)):
        at, run = begin + features.between(0.0, 1.0), f"{features.one_of(*workflows)}/h{number}"
        events.append(Event(at, "start", run=run, **features.maybe(0.1, deadline=[8], after=[3], group=["x"])))
        if features.happens(0.15):
            events.append(Event(at + 0.5, features.one_of("read", "result"), run=run))
    if features.happens(0.15):  # then attempts have moved before the incident
        events.append(Event(begin + 1.0, features.one_of("join", "stop", "drain")))
    return _add_incident(features, Story(workflows, events, **settings), begin)


def _draw_statements(features, settings):
    def step():
        node = _draw_step(features, settings)
        if features.happens(0.35):
            node.options |= {"emits": 2} | features.maybe(0.7, emits_late=[True])
        return node

    shapes = (
        lambda: [step()],
        lambda: [Node("step"), step(), Node("step")],
        lambda: [Node("gather", [step()], [step()])],
        lambda: [Node("gather", [step()], [Node("repeat", [Node("step", seconds=1)], count=3)])],
        lambda: [Node("gather", [step()], [Node("sleep", seconds=6), Node("step")])],
        lambda: [Node("undo", seconds=features.one_of(0, 8)), step(), Node("decline")],
        lambda: [Node("race", [step()], [Node("sleep", seconds=8)]), Node("step")],
    )
    return features.one_of(*shapes)()


def _draw_step(features, settings):
    options = {"seconds": features.one_of(2, 2, 4, 8, 12, 25)}
    options |= features.maybe(0.2, plan=[("fail",), ("decline",), ("retry later",), ("linger",), ("linger",)])
    options |= features.maybe(0.1, concurrency=[1], is_stubborn=[True], attempts=[1, 2])
    if features.happens(0.2):
        options |= {"timeout": options["seconds"] + features.one_of(1, 5), "attempts": 2}
    if "pool" in settings and features.happens(0.6):
        options |= {features.one_of("limit", "limit", "acquires"): True, "seconds": min(options["seconds"], 12)}
    if "outbox" in settings:
        options |= features.maybe(0.7, transaction=[True])
    return Node("step", **options)


def may_add_to(story):
    """Return the story of one of ``MIXED_SEEDS``, with or without an incident."""
    return add_to(story) if Features(f"{story.seed}/mixed", {"moves": 1}).happens(MIXED_SHARE) else story


def add_to(story):
    """Return the story with an incident, and with a few longer steps."""
    features = Features(f"{story.seed}/hosting", {"moves": 1})
    for workflow in story.workflows.values():
        # Others would time out for good, or block SQLite's only writer.
        steps = [node for node in workflow.walk() if node.kind == "step"]
        steps = [node for node in steps if node.options.keys().isdisjoint({"timeout", "transaction"})]
        if steps and features.happens(0.6):
            options = steps[0].options
            is_in_line = workflow.kind == "task" or options.keys() & {"limit", "acquires", "concurrency"}
            options["seconds"] = 3 if is_in_line or workflow.options.get("limit") else features.one_of(3, 6, 12)
            options |= features.maybe(0.5 * ("emits" in options), emits_late=[True])
    for node in story.nodes():  # is_behind_flag is not allowed with these faults; see generator._make_consistent
        node.options.pop("is_behind_flag", None)
    return _add_incident(features, story, 0.0)


def _add_incident(features, story, begin):
    settings = features.maybe(0.6, frozen_seconds=[(0,), (3,), (3,), (12,), (12,), (60, 0, 3)])
    settings |= features.maybe(0.4, machines=[1, 1, 2], has_local_node=[False])
    at = begin + features.between(0.5, 2.5)
    events = _draw_incident(features, story, at)
    seconds = events[0].options.get("seconds", 0.0)
    if features.happens(0.3):
        cue = features.one_of("commit", "landed", "attempt", "attempt ends")
        events = [Event(at - 0.5, event.action, **{"cue": cue} | event.options) for event in events]
    for _ in range(features.one_of(0, 1, 1, 2)):
        events += _draw_second_events(features, story, at, seconds)
    settings["seconds"] = max(story.seconds, at + seconds + 1, *(event.at + 3 for event in events))
    return Story(
        story.workflows, sorted(story.events + events, key=lambda event: event.at), **story.settings | settings
    )


def _draw_incident(features, story, at):
    kind, worker = features.pick(_INCIDENTS), features.maybe(0.7, worker=[0, 1, 2])
    # Simulated time is what a story costs, so minutes are rare. A schedule would start a run every few seconds.
    is_long = features.happens(0.06) and story.schedules is None
    seconds = features.one_of(70.0, 70.0, 130.0) if is_long else features.one_of(4.5, 7.0, 9.0, 15.0, 15.0, 22.0)
    if kind in ("outage", "promote"):
        options = {"seconds": seconds if kind == "outage" else features.one_of(0.5, 3.0, seconds)}
        events = [Event(at, kind, **options, **features.maybe(0.5 * (kind == "outage"), renews_leases=[False]))]
        if story.store == "database" and features.happens(0.6):
            events.append(Event(at, "take_store_down", **options))
        if features.happens(0.5):  # one worker is late, with or without a sign of life
            late = {"seconds": options["seconds"] + features.one_of(2.0, 7.0, 9.0, 13.0)} | worker
            events += [Event(at, action, **late) for action in features.one_of(["cut_off"], ["cut_off", "isolate"])]
        return events
    if kind == "store":
        actions = ("take_store_down", "take_store_down", "fail_reads") if story.store == "database" else ()
        if (action := features.one_of(*actions, "fill_store", "spoil")) == "spoil":
            return [Plot(features, 0.0).commit_fault(at, f"{features.one_of(*story.workflows)}/")]
        return [Event(at, action, seconds=seconds)]
    if kind == "kill":
        return [Event(at, kind, **worker, **features.maybe(0.5, is_noticed=[False], down=[0.1, 12.0]))]
    if kind == "end_session":
        return [Event(at, kind, **worker)]
    actions = [features.one_of("pause", "block") if kind == "freeze" else kind, *["isolate"] * features.happens(0.25)]
    return [Event(at, action, seconds=seconds, **worker) for action in actions]


def _draw_second_events(features, story, begin, seconds):
    """Return a fault or a request for the time of an incident, or for the moments in which the wait begins or ends."""
    kind = features.pick(_SECOND_EVENTS)
    at = round(begin + features.one_of(features.between(0.0, seconds + 5), seconds + features.between(0.0, 0.5)), 2)
    runs = [event.options["run"] for event in story.events if event.action in ("start", "execute")]
    if kind == "incident" or not runs:
        return _draw_incident(features, story, at)
    if kind == "spoil":
        return [Plot(features, 0.0).commit_fault(min(at, begin + seconds), features.one_of(*runs)[:2])]
    if kind == "deploy" and any(event.action == "deploy" for event in story.events):
        kind = "stop"
    if kind in ("cancel", "end", "status"):
        options = {"run": features.one_of(*runs)}
    else:
        options = {} if kind in ("deploy", "join") else {"worker": features.one_of(0, 1, 2)}
        options |= features.maybe(0.3 * (kind == "kill"), is_noticed=[False])
    if features.happens(0.3):
        cue = features.one_of("absent", "absent", "absent", "given away")
        return [Event(begin, kind, cue=cue, of="w", **options, **features.maybe(0.8, delay=[0.05, 1.0]))]
    return [Event(at, kind, **options)]
