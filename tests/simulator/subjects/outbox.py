"""Generates and runs SQL transactions that send calls and starts through the outbox of the app's own database.

``laws/rows.py`` checks what becomes of the outbox rows.
"""

import asyncio
import contextlib
import dataclasses
import random

from simulator.machines.app_database import Transaction
from simulator.stories.library import with_options
from simulator.stories.story import Event, Story

SEEDS = range(401, 481, 4)
"""The seeds with an outbox that the default tests run. Every fourth seed from 401 on has an outbox."""
NAME = "shop"
RELAY = f"outbox:{NAME}"
"""The name of Quorate's component that reads the outbox table and delivers its rows."""
KNOBS = {
    "database.selection.PAGE_ROWS": 2,
    "delivery.in_flight.RECEIVER_MESSAGES_MAX": 2,
    "delivery.in_flight.RECEIVERS_MAX": 2,
    "database.selection.SEARCH_PAGES": 1,
    "database.relay.PAGE_ROWS": 3,
}
"""Constants of ``quorate.app`` that a story may override. With these low values, a few rows reach rare code paths."""


@dataclasses.dataclass(eq=False)
class SentRow:
    """One row that a story has written to the outbox table.

    ``label`` is unique to the row. It is the string that the called account stores, or the input of the run that the
    row starts. ``at`` is the time of the ``send`` call.
    """

    transaction: Transaction
    receiver: str
    label: str
    at: float
    wall_time: float
    options: dict
    is_planned_to_fail: bool = False
    signal: str = ""
    """For a start, the value of the signal that follows it in its transaction."""


def declare(app):
    """Declare the app's own database, and return the globals to add to the generated program."""
    return {NAME: app.database(NAME)}


async def transact(stage, names, request, accounts, plan, starts, signals, after, deadline, pause, commits):
    """Send rows in one transaction, wait for ``pause`` seconds, and commit if ``commits`` is true.

    Each letter of ``accounts`` is the key of an ``Account``, and adds a row that calls it. ``starts`` names a run, such
    as ``A/r1``, and adds a row that starts it. With ``signals``, one more row sends that run a signal.
    """
    transaction, world = Transaction(stage.app_database, request.process), stage.world

    def record_row(receiver, label, **options):
        stage.sent_rows.append(SentRow(transaction, receiver, label, world.now, request.process.wall_time(), options))
        return label

    with contextlib.suppress(ConnectionError):
        for number, key in enumerate(accounts if "Account" in names else ""):
            label = record_row(f"Account/{key}", f"{request.token} row {number}")
            stage.sent_rows[-1].is_planned_to_fail = bool(plan) and number == 0
            await names[NAME].send(transaction, names["Account"].at(key).add, label, plan=plan if number == 0 else ())
        if starts is not None:
            workflow, id = starts.split("/", 1)
            options = {name: value for name, value in {"after": after, "deadline": deadline}.items() if value}
            order = names["Order"](token=record_row(starts, request.token, **options))
            row = stage.sent_rows[-1]
            handle, options = with_options(names[workflow], id, options)
            run = await names[NAME].send(transaction, handle.start, order, **options)
            if signals:
                row.signal = stage.witness.token("m")
                await names[NAME].send(transaction, run.signal, names[workflow].go, row.signal)
        await asyncio.sleep(pause)
        if commits:
            await transaction.commit()
            if starts is not None and request.process is stage.caller:
                with contextlib.suppress(Exception):  # the checks in laws/ get the result from other requests
                    await run.result(timeout=1.0, missing="wait")


def add_to(story):
    """Return the test case ``story`` extended with an outbox, transactions that write to it, and faults."""
    rng = random.Random(f"{story.seed}/outbox")

    def maybe(chance, **choices):
        return {name: rng.choice(values) for name, values in choices.items() if rng.random() < chance}

    def random_time():
        return round(story.seconds * 0.8 * rng.random() ** 1.5, 2)

    events, runs = [], [event.options["run"] for event in story.events if event.action in ("start", "execute")]
    for number in range(rng.choice([3, 6, 12])):
        options = {"accounts": "".join(rng.choices("aabc", k=rng.choice([0, 1, 2, 5])))}
        options |= maybe(0.25, pause=[0.1, 1.0, 3.0], commits=[False], via=[0, 1], plan=[("fail",), ("fail",) * 3])
        if rng.random() < 0.4:
            options["starts"] = rng.choice(runs) if runs and rng.random() < 0.2 else f"{rng.choice('ABC')}/o{number}"
            options |= maybe(0.25, signals=[True], after=[0.3, 2], deadline=[0.3, 4])
        events.append(Event(random_time(), "transact", **options))
    for _ in range(rng.choice([0, 1, 2, 4])):
        seconds, action = rng.choice([0.3, 2.0, 7.0]), rng.choice(["kill", "pause", "stop", "spoil", "spoil_sql"])
        cue = {"cue": "commit" if action == "spoil" else rng.choice(["commit", "landed"]), "of": f"{RELAY}/"}
        options = {
            "pause": {"seconds": seconds},
            "spoil": {"seconds": seconds, "fate": rng.choice(["refused", "lost", "unanswered", "overtaken"])},
            "spoil_sql": {"seconds": seconds, **maybe(0.4, is_down=[True])},
        }.get(action, {})
        events.append(Event(random_time() * rng.choice([0, 1]), action, **options, **cue, **maybe(0.5, skip=[1, 2, 4])))
    if rng.random() < 0.4:
        events.append(Event(random_time(), "spoil_sql", seconds=rng.choice([2.0, 5.0])))
    for node in story.nodes():  # is_behind_flag is not allowed with the faults above; see generator._make_consistent
        node.options.pop("is_behind_flag", None)
    knobs = story.knobs | {"database.relay.IDLE_SECONDS": 0.5} | maybe(0.35, **{k: [v] for k, v in KNOBS.items()})
    settings = {"outbox": maybe(0.5, reuses_numbers=[True]), "accounts": story.accounts or {}, "knobs": knobs}
    events = sorted(story.events + events, key=lambda event: event.at)
    # Drop the setting value_max, a small limit on stored values, because the state of an Account would exceed it.
    old_settings = {name: value for name, value in story.settings.items() if name != "value_max"}
    return Story(story.workflows, events, **old_settings | settings)
