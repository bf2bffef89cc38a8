"""Generates small stories in which a signal, a call, a step or a message is repeated days later, or ends late."""

from simulator.generating.features import Features
from simulator.stories.story import Event, Node, Story

SEEDS = range(12_000_000, 12_000_030)
"""From the first of these seeds on, the stories take the kinds of ``KINDS`` in turn."""
TASK = Node("task", [Node("step")], retention=0)


def signal(hours=30):
    """A signal comes again with its key."""
    events = [Event(0, "start", run="A/r1"), *(Event(at, "signal", run="A/r1", key=1) for at in (1, 6))]
    return {"A": Node("workflow", [Node("signal"), Node("signal")])}, [*events, Event(3, "pass_hours", hours=hours)]


def key(hours=50):
    """A call that starts a task comes again with its key, for another task."""
    events = [Event(at, "call", method="start_task", key=1, arguments=("B",)) for at in (1, 6)]
    workflows = {"A": Node("workflow", []), "B": Node("task", [Node("step")])}
    return workflows, [*events, Event(3, "pass_hours", hours=hours)]


def resume(hours=240):
    """A step that has started a task and made a call is resumed."""
    step = Node("step", starts=1, calls=True, attempts=1, plan=("fail",))
    events = [Event(0, "start", run="A/r1"), Event(3, "pass_hours", hours=hours), Event(6, "resume", run="A/r1")]
    return {"A": Node("workflow", [step], failed_retention=11 * 86_400), "B": TASK}, events


def message(hours=30):
    """A message with a nested call is set aside before two others, and is retried."""
    forward = Event(0, "call", method="forward", arguments=("b", 3, ("fail",) * 3, True))
    return {"A": Node("workflow", [])}, [forward, Event(4, "pass_hours", hours=hours), Event(7, "settle")]


def late(hours=None):
    """A plain function returns after its timeout."""
    step = Node("step", is_plain=True, timeout=0.2, seconds=1, attempts=3)
    return {"A": Node("workflow", [Node("child"), step]), "B": Node("task", [step])}, [Event(0, "start", run="A/r1")]


KINDS = (signal, key, resume, message, late)


def build_story(kind, more_events=(), **settings):
    workflows, events = kind()
    return Story(workflows, [*events, *more_events], **{"accounts": {}} | settings)


def draw_story(seed, settings):
    features, events = Features(f"{seed}/repetitions", {"moves": 1}), []
    for _ in range(features.one_of(0, 1, 2)):
        moment = {"cue": "commit", "skip": features.one_of(0, 1, 2, 3, 5, 8)}
        action = features.one_of("spoil", "spoil", "kill", "stop", "join")
        fate = {"fate": features.one_of("refused", "lost", "unanswered")} if action == "spoil" else {}
        events.append(Event(features.one_of(0.0, 5.0), action, **moment, **fate))
    return build_story(KINDS[(seed - SEEDS.start) % len(KINDS)], events, **settings | {"workers": 2, "seed": seed})
