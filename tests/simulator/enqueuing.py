"""Adds tasks that are enqueued to a story with queues, and faults that aim at their relay.

``laws/rows.py`` checks what becomes of their rows, as it does for those of the outbox.
"""

import math
import random
import types

from quorate.app.tasks.intake.relay import RELAY
from quorate.errors import Indeterminate, QuorateError
from simulator.library import with_options
from simulator.outbox import SentRow
from simulator.program import QUEUED_TASKS
from simulator.story import Event, Story

SEEDS = range(2_000_000, 2_000_040)
"""From the first of these seeds on, each story enqueues. Even ones have only queues, and odd ones all features."""
KNOBS = {
    "tasks.intake.relay.PAGE_ROWS": 2,
    "tasks.intake.relay.TASK_MESSAGES_MAX": 2,
    "tasks.intake.relay.BUSY_SECONDS": 1.0,
    "tasks.intake.enqueuing.BATCH_ROWS": 2,
}
"""With these, a few rows need several rounds, wait for earlier starts, and are deleted only after their runs."""


async def enqueue(stage, names, request, run, count, options):
    """Enqueue the task ``run``, such as ``T/e1``. With ``count``, enqueue that many under new ids instead."""
    name, id = run.split("/", 1)
    if name not in names:
        return
    labels = [request.token] if count is None else [f"[{request.token[1:-1]}.{number}]" for number in range(count)]
    receiver, world = run if count is None else f"{name}/", stage.world
    options = {option: value for option, value in options.items() if value is not None}
    # Each row counts as a transaction that commits at once. Until it is acknowledged, it may also never arrive.
    writes = [types.SimpleNamespace(committed_at=world.now) for _ in labels]
    rows = [
        SentRow(
            write, receiver, label, world.now, request.process.wall_time(), options, is_enqueued=True, is_in_doubt=True
        )
        for write, label in zip(writes, labels, strict=True)
    ]
    stage.sent_rows += rows

    def orders():
        for row in rows:
            row.wall_time = request.process.wall_time()
            yield (names["Order"](token=row.label),)

    handle, stored_count = with_options(names[name], id if count is None else None, options)[0], len(rows)
    try:
        await (handle.aenqueue(*next(orders())) if count is None else handle.aenqueue_many(orders()))
    except QuorateError as error:
        stored_count = error.stored
        for write in () if isinstance(error, Indeterminate) else writes[stored_count:]:
            write.committed_at = math.inf
    for row in rows[:stored_count]:
        row.is_in_doubt = False


def add_to(story):
    """Return the story with tasks that are enqueued, and with faults at the commits of their relay."""
    rng, events = random.Random(f"{story.seed}/enqueuing"), []

    def maybe(chance, **choices):
        return {name: rng.choice(values) for name, values in choices.items() if rng.random() < chance}

    def random_time():
        return round(story.seconds * 0.8 * rng.random() ** 1.5, 2)

    for number in range(rng.choice([2, 4, 7])):
        options = maybe(0.25, count=[2, 5], via=[0, 1], after=[0.3, 2], deadline=[0.3, 4], priority=[1], group=["g"])
        events.append(Event(random_time(), "enqueue", run=f"{rng.choice(QUEUED_TASKS)}/e{number}", **options))
    for _ in range(rng.choice([0, 1, 2, 4])):
        seconds, action = rng.choice([0.3, 2.0, 7.0]), rng.choice(["kill", "kill", "pause", "stop", "spoil"])
        cue = {"cue": "commit" if action == "spoil" else rng.choice(["commit", "landed"]), "of": f"{RELAY}/"}
        if action == "kill" and rng.random() < 0.5:
            cue = {"cue": "erased"}
        options = {
            "pause": {"seconds": seconds},
            "spoil": {"seconds": seconds, "fate": rng.choice(["refused", "lost", "unanswered", "overtaken"])},
        }.get(action, {})
        events.append(Event(random_time() * rng.choice([0, 1]), action, **options, **cue, **maybe(0.5, skip=[1, 2, 4])))
    if rng.random() < 0.4:  # then only the relay knows that a row has had its run
        story.workflows[rng.choice(QUEUED_TASKS)].options["retention"] = 0
    for node in story.nodes():  # is_behind_flag is not allowed with the faults above; see generator._make_consistent
        node.options.pop("is_behind_flag", None)
    knobs = story.knobs | maybe(0.35, **{name: [value] for name, value in KNOBS.items()})
    return Story(
        story.workflows, sorted(story.events + events, key=lambda event: event.at), **story.settings | {"knobs": knobs}
    )
