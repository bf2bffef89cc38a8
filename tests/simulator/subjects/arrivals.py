"""Generates small stories about the way from a row to its run. Each follows one pattern.

The order of rows shows only behind a backlog, and a second run only if the first is erased while its row remains.
Independent random choices rarely lead to either.
"""

import functools

from simulator.generating.features import FAULTS, Features
from simulator.generating.plot import Plot
from simulator.stories.program import QUEUED_TASKS
from simulator.stories.story import Event, Node, Story
from simulator.subjects import enqueuing, outbox

SEEDS = range(2_500_000, 2_500_064)
"""From the first of these seeds on, the stories take the patterns in turn."""
SECONDS = 12.0
FIRST, SECOND = QUEUED_TASKS


def draw_story(seed, settings):
    """Return a story with a workflow and two short tasks. Its pattern returns the events, and further settings."""
    features = Features(f"{seed}/arrival", {"moves": 1})
    events, own_settings = (pattern := _PATTERNS[(seed - SEEDS.start) % len(_PATTERNS)])(features)
    slots, retention = features.one_of(1, 2, 4), features.one_of(0, 0, 0, 3)
    step = Node("step", seconds=0.5 * (pattern is _backlog))
    workflows = {task: Node("task", [step], retention=retention) for task in QUEUED_TASKS}
    knobs = settings["knobs"] | enqueuing.draw_knobs(features)
    if any(event.action == "transact" for event in events):
        workflows = {"A": Node("workflow", [Node("signal", timeout=1)], slots=slots, retention=retention)} | workflows
        own_settings["outbox"] = features.maybe(0.5, reuses_numbers=[True], dialect=["postgresql"])
        knobs |= {"database.relay.IDLE_SECONDS": 0.5}
        knobs |= {name: value for name, value in outbox.KNOBS.items() if features.happens(0.3)}
    settings = settings | {"seed": seed, "seconds": SECONDS, "workers": features.one_of(1, 2, 2, 3)}
    settings |= {"queues": {"concurrency": 4}} | own_settings | {"knobs": knobs}
    return Story(workflows, sorted(events, key=lambda event: event.at), **settings)


def _draw_rows(features, begin, end, *, has_outbox=False):
    """Return a few requests that write rows, some of them for the same id."""
    events = []
    for _ in range(features.one_of(3, 5)):
        at, id = features.between(begin, end), f"e{features.rng.randrange(5)}"
        if has_outbox:
            workflow = features.one_of("A", FIRST)
            options = features.maybe(0.7 * (workflow == "A"), signals=[True]) | features.maybe(0.15, pause=[0.3])
            events.append(Event(at, "transact", starts=f"{workflow}/{id}", **options))
        else:
            events.append(enqueuing.draw_request(features, at, f"{features.one_of(FIRST, FIRST, SECOND)}/{id}"))
    return events


def _backlog(features):
    """An urgent task, a small group and another task follow a burst that takes seconds to execute."""
    task, other = features.rng.sample(QUEUED_TASKS, 2)
    burst = features.maybe(0.6, group=["x"])
    events = [Event(0.0, "enqueue", run=f"{task}/", count=features.one_of(14, 18), **burst)]
    requests = [
        {"run": f"{task}/urgent", "priority": features.one_of(1, 10)} | features.maybe(0.5, group=["x"]),
        {"run": f"{task}/idle", "priority": -1},
        {"run": f"{task}/small", "group": features.one_of("y", "z")},
        {"run": f"{task}/last"} | features.one_of(burst, {"group": "w"}),
        {"run": f"{other}/other"},
    ]
    events += [Event(features.between(0.1, 0.6), "enqueue", **options) for options in requests]
    fast = {"latency": 0.001, "commit_latency": 0.002, "pass_seconds": 20e-6}
    return events, fast | {"queues": {"concurrency": 1}}


def _trickle(features):
    """A row is stored just when a worker finds that no task waits."""
    events = []
    for number in range(4):
        cue = {"cue": "no rows", "of": "", "skip": number % 3} | features.maybe(0.2, delay=[0.01, 0.02])
        events.append(Event(3.0 * number, "enqueue", run=f"{FIRST}/a{number}"))
        events.append(Event(3.0 * number, "enqueue", run=f"{features.one_of(*QUEUED_TASKS)}/b{number}", **cue))
    return events, {"latency": 0.01, "commit_latency": 0.002}


def _rows_outlast_runs(features):
    """Rows cannot be deleted until their runs have ended, and another relay finds them."""
    action = features.one_of("kill", "stop", "end_session")
    events = [
        Event(0.0, "refuse_deletions", seconds=features.one_of(4.0, 8.0)),
        Event(features.between(2.0, 4.0), action, worker="outbox"),
    ]
    return events + _draw_rows(features, 0.0, 1.0, has_outbox=True), {}


def _late_copies(features):
    """The starts of a former relay arrive when their runs have come and gone."""
    relay, seconds = "outbox", features.one_of(3.0, 5.0, 9.0)
    events = [
        Event(2.0, "isolate", worker=relay, seconds=seconds),
        Event(2.8, "pause", worker=relay, seconds=seconds),
        Event(2.8, "end_session", worker=relay),
    ]
    events += _draw_rows(features, 2.0, 2.1, has_outbox=True)
    return events + _draw_rows(features, 3.0, 8.0, has_outbox=True)[:1], {"workers": features.one_of(2, 3)}


def _lost_answers(features):
    """A run is stored, but the relay does not learn of it, and cannot deliver the message that it stores instead."""
    relay, seconds = "outbox", features.one_of(3.0, 8.0, 13.0)
    actions = features.one_of(["isolate"], ["isolate", "reset"])
    events = [Event(0.0, action, worker=relay, cue="running") for action in actions]
    events[0].options["seconds"] = seconds
    return events + _draw_rows(features, 0.1, 0.1, has_outbox=True), {"workers": 3}


def _rivals(features, *, has_outbox=False):
    """A second row for an id follows while the start of the first is under way, which then fails once or twice."""
    events = []
    for number in range(2):
        run = f"{'A' if has_outbox else FIRST}/r{number}"
        fault = {"cue": "commit", "of": run, "fate": features.one_of("refused", "lost"), "seconds": 0.0}
        events += [Event(0.0, "spoil", **fault, skip=skip) for skip in range(2 - number)]
        for at in (4.0 * number + 0.1, 4.0 * number + features.one_of(0.2, 0.8, 0.8, 1.8)):
            signals = features.maybe(0.5 * number, signals=[True])
            events.append(Event(at, "transact", starts=run, **signals) if has_outbox else Event(at, "enqueue", run=run))
    return events, {"message_seconds": 1.0}


def _faults(features, *, has_outbox=False):
    """The commit of a start fails, and other faults hit the relay or a worker with its run."""
    plot, events = Plot(features, 4.0), _draw_rows(features, 0.1, features.one_of(0.2, 3.0), has_outbox=has_outbox)
    plot.runs = [event.options.get("run") or event.options["starts"] for event in events]
    events += [plot.commit_fault(0.0, features.one_of(*plot.runs)), plot.fault(features.pick(FAULTS))]
    events += [enqueuing.draw_fault(features, 0.0) for _ in range(features.one_of(0, 1, 3) * (not has_outbox))]
    events += [Event(features.between(0.0, 2.0), "spoil_sql")] * (has_outbox and features.happens(0.5))
    for _ in range(features.one_of(0, 1, 2)):
        kind = features.one_of("cancel", "status", "result", "erase", "settle", "start")
        events += plot.requests(kind, features.one_of(*plot.runs))
    return events, features.maybe(0.3, message_seconds=[0.1, 1.0])


_FROM_OUTBOX = (
    _rows_outlast_runs, _late_copies, _lost_answers, functools.partial(_rivals, has_outbox=True),
    functools.partial(_faults, has_outbox=True),
)  # fmt: skip
_PATTERNS = (_backlog, _trickle, _rivals, _faults, *_FROM_OUTBOX)
