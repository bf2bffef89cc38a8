"""Generates small stories in which tasks and steps make requests to their app, and meet an outage on the way."""

from simulator.generating.features import Features
from simulator.stories.attempt_requests import KINDS, NEXT_TASK
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story

SEEDS = range(8_000_000, 8_000_000 + 3 * len(KINDS))
"""From the first of these seeds on, the stories take the kinds of their first request in turn."""


def build_story(kind, step, events, **settings):
    """Return a story with one run of a "task" or "workflow", whose only step has the options ``step``."""
    name = QUEUED_TASKS[0] if kind == "task" else "A"
    workflows = {
        name: Node(kind, [Node("step", **step)], retention=600, **{"slots": 2} if kind == "workflow" else {}),
        NEXT_TASK: Node("task", [Node("step")], retention=600, queue="other"),
    }
    settings = {"workers": 2, "seconds": 5.0, "queues": {}, "accounts": {}} | settings
    return Story(workflows, [*events, Event(0.0, "start", run=f"{name}/r1")], **settings)


def draw_story(seed, settings):
    features = Features(f"{seed}/chain", {"moves": 1})
    asks = KINDS[(seed - SEEDS.start) % len(KINDS)], *features.rng.sample(KINDS, features.one_of(0, 1, 3))
    step = {"seconds": features.one_of(1, 1, 2, 8), "asks": asks, "attempts": features.one_of(1, 2)}
    step |= features.maybe(0.2, timeout=[step["seconds"] + 10], plan=[("fail",)])
    moment = features.one_of(
        {"cue": "attempt", "delay": 0.5},
        {"cue": "attempt", "delay": round(step["seconds"] + features.between(0.0, 0.2), 2)},
        {"cue": "landed", "of": "Account/"},
    )
    actions = [features.one_of("outage", "promote")]
    if settings.get("store") == "database":
        actions = features.one_of(actions, ["take_store_down"], [*actions, "take_store_down"])
    seconds = features.one_of(2.0, 7.0, 14.0, 14.0, 22.0)
    events = [Event(0.0, action, seconds=seconds, **moment) for action in actions]
    if features.happens(0.4):
        write = features.one_of({"cue": "row"}, {"cue": "commit", "of": features.one_of("Account/", f"{NEXT_TASK}/")})
        events.append(Event(0.0, "spoil", fate=features.one_of("refused", "lost", "unanswered"), **write))
    if features.happens(0.2):
        events.append(Event(features.between(2.0, 9.0), features.one_of("stop", "kill", "join")))
    return build_story(features.one_of("task", "workflow"), step, events, **settings, seed=seed, seconds=10.0)
