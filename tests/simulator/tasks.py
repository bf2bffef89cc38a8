"""How a generated story gets a task and transactional steps. ``laws/tasks.py`` and ``laws/transactions.py`` judge them.

The last workflow becomes a task, so it keeps its callers, parents, messages, rows, cancels and repairs.
"""

import random

from simulator.story import Event, Node, Story
from simulator.team_database import COMMIT_FATES

SEEDS = range(500, 560, 3)
"""The gate plays these. Each third seed from the first on has tasks, so that lower ones keep their stories."""
_PLANS = [("fail",), ("fail",) * 2, ("decline",), ("retry later",), ("give up",), ("crash",)]
_CUES = ["sql begin", "sql begin", "marked", "attempt", *["sql commit"] * 3, "sql committed"]
_FAULTS = {
    "spoil_commit": 6, "cancel": 6, "pause": 3, "cut_off": 3, "kill": 2, "stop": 2, "end_session": 1, "spoil_sql": 2,
    "end": 1, "resume": 1,
}  # fmt: skip


class _Dice(random.Random):
    def maybe(self, chance, **choices):
        return {name: self.choice(values) for name, values in choices.items() if self.random() < chance}

    def step(self, kind="step", **options):
        options |= self.maybe(0.4, seconds=[0.1, 0.5, 2], attempts=[1, 1, 2], plan=_PLANS)
        options |= self.maybe(0.15, timeout=[1.0], limit=[True], starts=[1, 2])
        return Node(kind, **options, **self.maybe(0.15 * (kind == "step"), on_exhausted=["stuck"]))


def add_to(story):
    """Return a story with a task and transactions beside its other features."""
    dice, (*parents, task) = _Dice(f"{story.seed}/tasks"), story.workflows
    workflows = dict(story.workflows)
    kept = {name: value for name, value in workflows[task].options.items() if name in ("slots", "retention")}
    step = dice.step(**dice.maybe(0.7, transaction=[True]), **dice.maybe(0.4, limit=[True]))
    step.options.pop("starts", None)
    workflows[task] = Node("task", [step], **kept)
    for name in parents:
        workflows[name].blocks[0][:0] = _draw_beginning(dice, name == parents[-1])
    steps = [node for name in parents for node in workflows[name].walk() if _is_step(node)]
    for node in steps:
        node.options |= dice.maybe(0.6, transaction=[True]) | dice.maybe(0.1, starts=[1, 2])
    for node in story.nodes():  # the generator allows this only where all moves are planned
        node.options.pop("is_behind_flag", None)
    events = [event for event in story.events if not _signals(event, task)]
    runs = sorted({event.options["run"] for event in events if event.action in ("start", "execute")})
    for _ in range(dice.choice([2, 4, 8]) if runs else 0):
        events += _draw_trouble(dice, dice.choice(runs))
    # With one writer, a step that lingers, or waits for a permit, would hold up all others.
    may_take_turns = not any(word in repr(workflows) for word in ("linger", "acquires", "timeout="))
    dialect = "sqlite" if may_take_turns and dice.random() < 0.4 else "postgresql"
    knobs = {"database.relay.IDLE_SECONDS": 0.5} | dice.maybe(0.7, **{"database.relay.SWEEP_SECONDS": [1.0]})
    settings = {"outbox": (story.outbox or {}) | {"dialect": dialect}, "knobs": story.knobs | knobs}
    settings |= {"pool": story.pool or {"concurrency": 2}} if step.options.get("limit") else {}
    settings |= {} if story.schedules is None else {"schedules": story.schedules | {"is_task": True}}
    return Story(workflows, sorted(events, key=lambda event: event.at), **story.settings | settings)


def _is_step(node):
    return node.kind == "step" or (node.kind == "undo" and node.options.get("how", "step") == "step")


def _signals(event, task):
    is_signal = "signal" in (event.action, event.options.get("how"))
    if is_signal or event.options.get("signals"):
        return event.options.get("run", event.options.get("starts")).startswith(f"{task}/")
    return False


def _draw_beginning(dice, is_parent_of_task):
    saga = [dice.step(transaction=True), dice.step("undo", transaction=True)]
    saga[1].options.pop("plan", None)
    nodes = dice.choice([[], saga[:1], saga, saga, [Node("gather", saga, [dice.step(transaction=True)])]])
    if is_parent_of_task:
        options = dice.maybe(0.7, is_unnamed=[True]) | dice.maybe(0.25, how=["start"], deadline=[0.3, 2], after=[0.3])
        nodes.insert(dice.choice([0, len(nodes)]), Node("child", child=9, **options))
    return nodes


def _draw_trouble(dice, run):
    """Return a few events at the same moment of a transaction, or shortly after it."""
    cue = {"cue": dice.choice(_CUES)} | dice.maybe(0.3, skip=[1, 2])
    events = []
    if dice.random() < 0.2:  # it wakes up behind its successor, and still takes itself for the owner
        seconds = dice.choice([1.0, 2.5])
        events += [Event(0.0, "end_session", of=run, **cue), Event(0.0, "pause", of=run, seconds=seconds, **cue)]
    for action in dict.fromkeys(dice.choices(list(_FAULTS), list(_FAULTS.values()), k=dice.choice([1, 2, 3]))):
        options = {"of": run} | cue
        if action in ("cancel", "end", "resume"):
            options |= {"run": run} | dice.maybe(0.4, delay=[0.02, 0.3, 6.0])
            options |= {"from_step": dice.choice([1, 2])} if action == "resume" else {}
        elif action == "spoil_commit":
            options |= {"fate": dice.choice([*COMMIT_FATES, *["unanswered"] * 3]), "seconds": dice.choice([0, 0, 2.0])}
        elif action in ("pause", "cut_off", "spoil_sql"):
            options |= {"seconds": dice.choice([0.3, 2.0, 7.0, 7.0])}
            options |= dice.maybe(0.6 * (action == "spoil_sql"), is_down=[True], delay=[0.01])
        events.append(Event(0.0, action, **options))
    if dice.random() < 0.3:
        events.append(Event(0.0, "resume", run=run, cue=dice.choice(["failed", "stuck"]), delay=dice.choice([0.1, 3])))
    return events
