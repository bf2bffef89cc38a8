"""Checks that committed rows of the outbox and of ``enqueue`` take effect once and in order, and others not at all."""

import itertools
import math

import msgspec

from simulator import enqueuing, outbox
from simulator.laws.judge import Violation

LAW = "once"


def check(judge):
    store_history = judge.store_history
    for row in judge.stage.sent_rows:
        histories = [
            history
            for history in store_history.histories
            if history.input == row.label and history.name.startswith(row.receiver)
        ]
        effect_times = [effect.at for effect in store_history.effects if effect.label == row.label] + [
            history.since for history in histories
        ]
        text = f"{row.label!r} for {row.receiver} has taken effect {len(effect_times)} times"
        may_be_missing = (
            row.is_in_doubt or judge.first_idle_at is None or judge.may_miss_account_writes or _is_set_aside(judge, row)
        )
        if _is_set_aside(judge, row) and not _has_cause_to_fail(judge, row):
            text = f"{row.label!r} for {row.receiver} is set aside"
            yield Violation(LAW, "a row is set aside only for a cause", text)
        elif any(time < row.transaction.committed_at for time in effect_times):
            yield Violation(LAW, "a row that is not committed has no effect", text)
        elif len(effect_times) > 1 or not (effect_times or may_be_missing or row.transaction.committed_at == math.inf):
            yield Violation(LAW, "a committed row takes effect once", text)
        for history in histories:
            yield from _check_times(judge, row, history)
    order = {effect.label: number for number, effect in enumerate(store_history.effects)}
    rows = [row for row in judge.stage.sent_rows if row.label in order and not _is_set_aside(judge, row)]
    for first, second in itertools.combinations(rows, 2):
        must_come_first = first.transaction is second.transaction or first.transaction.committed_at <= second.at
        if must_come_first and first.receiver == second.receiver and order[first.label] > order[second.label]:
            yield Violation(LAW, "rows keep their order", f"{second.label!r} has overtaken {first.label!r}")


def _is_set_aside(judge, row):
    label = msgspec.msgpack.encode(row.label)  # with its length, because one label may begin with another
    return any(label in message for message in judge.store_history.given_up_messages)


def _has_cause_to_fail(judge, row):
    """Return whether the story makes a row's call fail, or has given the id of its run to another input."""
    return row.is_planned_to_fail or any(
        history.input != row.label for history in judge.store_history.histories_of(row.receiver, row.at)
    )


def _check_times(judge, row, history):
    """Check that ``after=`` and ``deadline=`` count from the ``send`` call that wrote the outbox row.

    If the resulting time has already passed when the run starts, the run's record has the time of the start instead.
    """
    record, spread = history.writes[0].record, judge.stage.clock_spread
    if row.is_enqueued and (record.group, record.priority) != (
        row.options.get("group", ""),
        row.options.get("priority", 0),
    ):
        yield Violation("truth", "a run has the options of its start", f"{history.name} lacks {row.options}")
    if row.is_enqueued and record.due and abs(record.due - row.wall_time - row.options.get("after", 0)) > spread + 1e-6:
        text = f"{history.name} is due {record.due - row.wall_time:.3f} s after it"
        yield Violation("order", "the position in a queue counts from enqueue", text)
    if abs(record.enqueued - row.wall_time) > spread + 1e-6:
        text = f"{history.name} counts as enqueued {record.enqueued - row.wall_time:.3f} s after it"
        yield Violation("time", "the age of a run counts from its row", text)
    for option, stored in (("after", record.begins or record.started), ("deadline", record.deadline)):
        if option in row.options and abs(stored - max(row.wall_time + row.options[option], record.started)) > spread:
            yield Violation("time", f"{option}= counts from send", f"{history.name} has {stored - row.wall_time:.3f} s")


def find_unrelayed_rows(judge):
    """Return a candidate violation for each row that is still in the outbox table, or that ``enqueue`` has left.

    A row may wait behind a message of its own relay to its own workflow that keeps failing.
    """
    database = judge.stage.app_database
    if not judge.stage.sent_rows:
        return []
    waiting = {
        outbox.RELAY: [] if database is None else database.rows("SELECT number, component FROM quorate_outbox"),
        enqueuing.RELAY: judge.stage.cluster.incoming_rows.items(),
    }
    blocked = set(_find_blocked_workflows(judge.store_history))
    return [
        Violation("progress", "a committed row is relayed", f"row {name} for {component} waits")
        for relay, rows in waiting.items()
        for name, component in rows
        if (relay, component) not in blocked
    ]


def _find_blocked_workflows(store_history):
    """Yield the sending component and the receiving workflow of each message to a run that has failed."""
    for sender, key, name in store_history.find_rows("message"):
        receiver, method, failures = store_history.read_message(store_history.rows[sender, key]["message", name])
        if failures and method != "add":
            yield sender, receiver.partition("/")[0]
