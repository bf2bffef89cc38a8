"""Checks that committed rows of the outbox and of ``enqueue`` take effect once and in order, and others not at all."""

import itertools
import math

from simulator.laws.judge import Violation

LAW = "once"


def check(judge):
    store_history, given_up_bytes = judge.store_history, b"".join(judge.store_history.given_up_messages)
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
            row.is_in_doubt
            or judge.first_idle_at is None
            or judge.may_miss_account_writes
            or row.label.encode() in given_up_bytes
        )
        if any(time < row.transaction.committed_at for time in effect_times):
            yield Violation(LAW, "a row that is not committed has no effect", text)
        elif len(effect_times) > 1 or not (effect_times or may_be_missing or row.transaction.committed_at == math.inf):
            yield Violation(LAW, "a committed row takes effect once", text)
        for history in histories:
            yield from _check_times(judge, row, history)
    order = {effect.label: number for number, effect in enumerate(store_history.effects)}
    rows = [row for row in judge.stage.sent_rows if row.label in order and row.label.encode() not in given_up_bytes]
    for first, second in itertools.combinations(rows, 2):
        must_come_first = first.transaction is second.transaction or first.transaction.committed_at <= second.at
        if must_come_first and first.receiver == second.receiver and order[first.label] > order[second.label]:
            yield Violation(LAW, "rows keep their order", f"{second.label!r} has overtaken {first.label!r}")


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

    Return an empty list while a message to a run keeps failing, because other rows may be queued behind it.
    """
    database = judge.stage.app_database
    if not judge.stage.sent_rows or any(method != "add" for _, _, method in _failing_messages(judge)):
        return []
    waiting = [] if database is None else database.rows("SELECT number, component FROM quorate_outbox")
    waiting = [*waiting, *judge.stage.cluster.incoming_rows.items()]
    return [Violation("progress", "a committed row is relayed", f"row {row[0]} for {row[1]} waits") for row in waiting]


def _failing_messages(judge):
    store_history = judge.store_history
    for component, key, name in store_history.find_rows("message"):
        receiver, method, failures = store_history.read_message(store_history.rows[component, key]["message", name])
        if failures:
            yield component, receiver, method
