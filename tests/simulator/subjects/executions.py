"""Generates families of runs in which something cancels an ``execute()``, and an operator often resumes the top."""

from simulator.generating.features import Features
from simulator.stories.story import Event, Node, Story

SEEDS = range(11_000_000, 11_000_060)


def _execute(features, child):
    options = features.maybe(0.15, timeout=[0.5], after=[1.0, 4.0], deadline=[3.0])
    return Node("child", child=child, **options)


def _interrupted(features, block):
    """Return a statement in which a timeout, a failure, a bug or a faster branch may cancel ``block``."""
    seconds = features.one_of(0.0, 0.02, 0.5, 1.0)
    failure = features.one_of(
        [Node("step", attempts=1, plan=("fail",), seconds=seconds)],
        [Node("step", attempts=1, plan=("fail",), seconds=seconds)],
        [Node("sleep", seconds=seconds), Node("decline")],
        [Node("sleep", seconds=seconds), Node("bug", until=2)],
    )
    return features.one_of(
        Node(features.one_of("timeout", "wait_for"), block, seconds=seconds),
        Node(features.one_of("gather", "group"), block, failure),
        Node(features.one_of("gather", "group"), failure, block, [_execute(features, 9)]),
        Node("race", block, [Node("step", seconds=seconds)]),
        Node("background", block),
    )


def _body(features):
    block = [_execute(features, 1), *[_execute(features, features.one_of(1, 2))] * features.happens(0.2)]
    for _ in range(features.one_of(0, 1, 1, 2)):
        block = [_interrupted(features, block)]
        handler, catches = [Node("step")], features.one_of("all", "cancel", "failures")
        block = features.one_of(
            block,
            block,
            [Node("finally", block, handler)],
            [Node("try", block, handler, catches=catches, raises=features.happens(0.6))],
        )
    return [*[Node("undo")] * features.happens(0.3), *block, Node("step")]


def draw_story(seed, settings):
    features = Features(f"{seed}/executions", {"moves": 1})
    leaf = Node("step", seconds=features.one_of(0.3, 2, 2), **features.maybe(0.3, is_stubborn=[True]))
    kept = features.maybe(0.3, retention=[0], failed_retention=[600])
    workflows = {"A": Node("workflow", _body(features), slots=2)}
    if features.happens(0.5):
        workflows["B"] = Node("workflow", _body(features), slots=2)
    workflows["C"] = features.one_of(
        Node("task", [leaf], **kept),
        Node("workflow", [*[Node("undo")] * features.happens(0.4), Node("step"), leaf], slots=2, **kept),
    )
    events = [Event(0.0, "start", run="A/r1", **features.maybe(0.1, deadline=[1.0]))]
    if features.happens(0.4):
        events.append(Event(features.between(0.0, 2.0), "cancel", run="A/r1"))
    for skip in range(2):
        options = features.maybe(0.3, from_step=[1, 2, 3])
        events.append(Event(0.0, "resume", run="A/r1", cue="failed", skip=skip, delay=0.2, **options))
    events.append(Event(features.between(2.0, 4.0), features.one_of("cancel", "deploy", "resume"), run="A/r1"))
    if events[-1].action == "deploy":
        events[-1].options.clear()
    for _ in range(features.one_of(0, 1, 2)):
        moment = {"cue": "commit", "of": features.one_of(*workflows) + "/", "skip": features.one_of(1, 2, 3, 5, 8)}
        action = features.one_of("spoil", "kill", "stop", "join")
        fate = {"fate": features.one_of("refused", "lost", "unanswered")} if action == "spoil" else {}
        events.append(Event(0.0, action, **moment, **fate))
    return Story(workflows, events, **settings | {"workers": 2, "seed": seed, "seconds": 10.0})
