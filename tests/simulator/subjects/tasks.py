"""Adds an ``@app.task`` and transactional steps to a story. ``laws/tasks.py`` and ``laws/transactions.py`` check them.

The story's last workflow is turned into the task. So the requests, parent workflows, messages and outbox rows that were
generated to use that workflow exercise the task instead.
"""

import math
import random

from simulator.machines.app_database import COMMIT_FATES
from simulator.stories.story import Event, Node, Story

SEEDS = range(500, 560, 3)
"""The seeds with tasks that the default tests play. Every third seed from 500 on has a task."""
_FAILURE_PLANS = [("fail",), ("fail",) * 2, ("decline",), ("retry later",), ("give up",), ("crash",)]
_CUES = ["sql begin", "sql begin", "marked", "attempt", *["sql commit"] * 3, "sql committed"]
"""The points of a transactional step at which a fault may strike. An entry is repeated to be drawn more often."""
_FAULT_WEIGHTS = {
    "spoil_commit": 6, "cancel": 6, "pause": 3, "cut_off": 3, "kill": 2, "stop": 2, "end_session": 1, "spoil_sql": 2,
    "end": 1, "resume": 1,
}  # fmt: skip


class _Random(random.Random):
    def maybe(self, chance, **choices):
        return {name: self.choice(values) for name, values in choices.items() if self.random() < chance}

    def step(self, kind="step", **options):
        options |= self.maybe(0.4, seconds=[0.1, 0.5, 2], attempts=[1, 1, 2], plan=_FAILURE_PLANS)
        options |= self.maybe(0.15, timeout=[1.0], limit=[True], starts=[1, 2])
        if options.get("seconds", 0) >= options.get("timeout", math.inf):  # no attempt can succeed
            if kind == "undo":
                del options["timeout"]  # a compensation would be retried forever
            else:
                options.setdefault("attempts", 2)  # with ten, runs behind a limit outlast the wait for progress
        return Node(kind, **options, **self.maybe(0.15 * (kind == "step"), on_exhausted=["stuck"]))


def add_to(story):
    """Return the story with a task, transactional steps and their faults added."""
    rng, (*parents, task) = _Random(f"{story.seed}/tasks"), story.workflows
    workflows = dict(story.workflows)
    task_options = {name: value for name, value in workflows[task].options.items() if name == "retention"}
    step = rng.step(**rng.maybe(0.7, transaction=[True]), **rng.maybe(0.4, limit=[True]))
    step.options.pop("starts", None)
    workflows[task] = Node("task", [step], **task_options)
    for name in parents:
        workflows[name].blocks[0][:0] = _draw_first_statements(rng, name == parents[-1])
    steps = [node for name in parents for node in workflows[name].walk() if _is_step(node)]
    for node in steps:
        node.options |= rng.maybe(0.6, transaction=[True]) | rng.maybe(0.1, starts=[1, 2])
    # With is_behind_flag, only an orderly handover tells a run's next owner that old code has passed a patched() call.
    # The faults that are added below, such as kills, move runs without a handover, so remove the option.
    for node in story.nodes():
        node.options.pop("is_behind_flag", None)
    events = [event for event in story.events if not _is_signal_for(event, task)]
    runs = sorted({event.options["run"] for event in events if event.action in ("start", "execute")})
    for _ in range(rng.choice([2, 4, 8]) if runs else 0):
        events += _draw_faults_and_requests(rng, rng.choice(runs))
    # SQLite has one writer, so a step that runs long or waits for a permit would block all other transactions.
    can_use_one_writer = not any(word in repr(workflows) for word in ("linger", "acquires", "timeout="))
    dialect = "sqlite" if can_use_one_writer and rng.random() < 0.4 else "postgresql"
    knobs = {"database.relay.IDLE_SECONDS": 0.5} | rng.maybe(0.7, **{"database.relay.SWEEP_SECONDS": [1.0]})
    settings = {"outbox": (story.outbox or {}) | {"dialect": dialect}, "knobs": story.knobs | knobs}
    settings |= {"pool": story.pool or {"concurrency": 2}} if step.options.get("limit") else {}
    settings |= {} if story.schedules is None else {"schedules": story.schedules | {"is_task": True}}
    settings |= rng.maybe(0.3, frozen_seconds=[(0,)])  # a worker that keeps its attempts rarely needs their marks
    return Story(workflows, sorted(events, key=lambda event: event.at), **story.settings | settings)


def _is_step(node):
    return node.kind == "step" or (node.kind == "undo" and node.options.get("how", "step") == "step")


def _is_signal_for(event, task_name):
    is_signal = "signal" in (event.action, event.options.get("how"))
    if is_signal or event.options.get("signals"):
        return event.options.get("run", event.options.get("starts")).startswith(f"{task_name}/")
    return False


def _draw_first_statements(rng, is_parent_of_task):
    saga = [rng.step(transaction=True), rng.step("undo", transaction=True)]
    saga[1].options.pop("plan", None)
    nodes = rng.choice([[], saga[:1], saga, saga, [Node("gather", saga, [rng.step(transaction=True)])]])
    if is_parent_of_task:
        options = rng.maybe(0.7, is_unnamed=[True]) | rng.maybe(0.25, how=["start"], deadline=[0.3, 2], after=[0.3])
        nodes.insert(rng.choice([0, len(nodes)]), Node("child", child=9, **options))
    return nodes


def _draw_faults_and_requests(rng, run):
    """Return a few random faults and requests, all triggered at the same point of a transactional step of ``run``."""
    cue = {"cue": rng.choice(_CUES)} | rng.maybe(0.3, skip=[1, 2])
    events = []
    if rng.random() < 0.2:  # pause a worker while another takes the run over; it wakes believing it is the owner
        seconds = rng.choice([1.0, 2.5])
        events += [Event(0.0, "end_session", of=run, **cue), Event(0.0, "pause", of=run, seconds=seconds, **cue)]
    for action in dict.fromkeys(
        rng.choices(list(_FAULT_WEIGHTS), list(_FAULT_WEIGHTS.values()), k=rng.choice([1, 2, 3]))
    ):
        options = {"of": run} | cue
        if action in ("cancel", "end", "resume"):
            options |= {"run": run} | rng.maybe(0.4, delay=[0.02, 0.3, 6.0])
            options |= {"from_step": rng.choice([1, 2])} if action == "resume" else {}
        elif action == "spoil_commit":
            options |= {"fate": rng.choice([*COMMIT_FATES, *["unanswered"] * 3]), "seconds": rng.choice([0, 0, 2.0])}
        elif action in ("pause", "cut_off", "spoil_sql"):
            options |= {"seconds": rng.choice([0.3, 2.0, 7.0, 7.0])}
            options |= rng.maybe(0.6 * (action == "spoil_sql"), is_down=[True], delay=[0.01])
        events.append(Event(0.0, action, **options))
    if rng.random() < 0.3:
        events.append(Event(0.0, "resume", run=run, cue=rng.choice(["failed", "stuck"]), delay=rng.choice([0.1, 3])))
    return events
