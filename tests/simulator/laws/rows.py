"""Checks that committed rows of the outbox take effect once and in order, and others not at all."""

import itertools
import math

import msgspec

from simulator.laws.judge import Violation
from simulator.subjects import outbox

LAW = "once"


def check(judge):
    store_history = judge.store_history
    for row in judge.stage.sent_rows:
        histories = runs_of(judge, row)
        effect_times = [effect.at for effect in store_history.effects if effect.label == row.label] + [
            history.since for history in histories
        ]
        text = f"{row.label!r} for {row.receiver} has taken effect {len(effect_times)} times"
        may_be_missing = judge.first_idle_at is None or judge.may_miss_write(row.label) or is_set_aside(judge, row)
        if is_set_aside(judge, row) and not (
            row.is_planned_to_fail or is_id_taken(judge, row, set_aside_at(judge, row))
        ):
            text = f"{row.label!r} for {row.receiver} is set aside"
            yield Violation(LAW, "a row is set aside only for a cause", text)
        elif any(time < row.transaction.committed_at for time in effect_times):
            yield Violation(LAW, "a row that is not committed has no effect", text)
        elif len(effect_times) > 1 or not (effect_times or may_be_missing or row.transaction.committed_at == math.inf):
            yield Violation(LAW, "a committed row takes effect once", text)
        for history in histories:
            yield from check_times(judge, row, history)
    yield from _check_order_of_starts(judge)
    order = {effect.label: number for number, effect in enumerate(store_history.effects)}
    keeps_order = (judge.story.accounts or {}).get("keeps_order", True)
    rows = [
        row for row in judge.stage.sent_rows if row.label in order and (keeps_order or not is_set_aside(judge, row))
    ]
    for first, second in itertools.combinations(rows, 2):
        must_come_first = first.transaction is second.transaction or first.transaction.committed_at <= second.at
        if must_come_first and first.receiver == second.receiver and order[first.label] > order[second.label]:
            yield Violation(LAW, "rows keep their order", f"{second.label!r} has overtaken {first.label!r}")


def _check_order_of_starts(judge):
    """Check that no later row for a run overtakes its start."""
    store_history, sent_rows = judge.store_history, judge.stage.sent_rows
    for first, second in itertools.combinations(sent_rows, 2):
        if first.receiver == second.receiver and first.transaction.committed_at <= second.at:
            runs = store_history.histories_of(first.receiver, first.at)
            if runs and runs[0].input == second.label:
                yield Violation(LAW, "rows keep their order", f"{second.label!r} has overtaken {first.label!r}")
    other_receivers = {request.run for request in judge.requests if request.action == "send"}
    receivers = {row.receiver for row in sent_rows if row.signal} - other_receivers
    for time, receiver, method in store_history.failed_messages:
        if method == "signal" and receiver in receivers and not store_history.histories_of(receiver, 0.0, time):
            yield Violation(LAW, "rows keep their order", f"a signal has overtaken the start of {receiver}")


def runs_of(judge, row):
    """Return the runs with the id and the input of a row of the outbox or of ``enqueue``."""
    histories = judge.store_history.histories
    return [one for one in histories if one.input == row.label and row.receiver in (one.name, f"{one.workflow}/")]


def is_set_aside(judge, row):
    return set_aside_at(judge, row) < math.inf


def set_aside_at(judge, row):
    label = msgspec.msgpack.encode(row.label)  # with its length, because one label may begin with another
    for message, time in judge.store_history.given_up_messages.items():
        _, component, key, _, _, arguments, *_ = msgspec.msgpack.decode(message)
        if key == b"?":  # the row could not be decoded, and the arguments are its whole value
            id = row.receiver.partition("/")[2]
            key = id.encode() if msgspec.msgpack.encode(id) in arguments else key
        if label in message and row.receiver in (f"{component}/{key.decode()}", f"{component}/"):
            return time
    return math.inf


def is_id_taken(judge, row, until):
    """Return whether the story has given the id of a row's run to another input by the time ``until``."""
    return any(history.input != row.label for history in judge.store_history.histories_of(row.receiver, row.at, until))


def check_times(judge, row, history):
    """Check that ``after=`` and ``deadline=`` count from the call that wrote a row.

    If the resulting time has already passed when the run starts, the run's record has the time of the start instead.
    """
    record, spread = history.writes[0].record, judge.stage.clocks.spread(row.at, history.since)
    if abs(record.enqueued - row.wall_time) > spread + 1e-6:
        text = f"{history.name} counts as enqueued {record.enqueued - row.wall_time:.3f} s after it"
        yield Violation("time", "the age of a run counts from its row", text)
    for option, stored in (("after", record.begins or record.started), ("deadline", record.deadline or math.inf)):
        if option in row.options and abs(stored - max(row.wall_time + row.options[option], record.started)) > spread:
            yield Violation("time", f"{option}= counts from send", f"{history.name} has {stored - row.wall_time:.3f} s")


def find_unrelayed_rows(judge):
    """Return a candidate violation for each row that is still in the outbox table.

    A row may wait behind a message of its own relay to its own workflow that keeps failing. For the rows of one
    receiver, docs/reference/database.md says: "Later rows also wait for one that is set aside". It also says that
    further rows wait if the receiver's whole component has a long backlog of messages.
    """
    database = judge.stage.app_database
    if not judge.stage.sent_rows:
        return []
    blocked = set(_find_blocked_workflows(judge.store_history))
    held = set(_find_held_accounts(judge))
    if len(held) >= judge.story.knobs.get("delivery.in_flight.RECEIVERS_MAX", math.inf):
        blocked.add((outbox.RELAY, "Account"))
    return [
        Violation("progress", "a committed row is relayed", f"row {number} for {component} waits")
        for number, component, key in database.rows("SELECT number, component, receiver FROM quorate_outbox")
        if (outbox.RELAY, component) not in blocked and f"{component}/{key.decode()}" not in held
    ]


def _find_held_accounts(judge):
    """Yield each account whose later rows have to wait for a message that the relay has set aside."""
    store_history, keeps_order = judge.store_history, (judge.story.accounts or {}).get("keeps_order", True)
    for sender, key, name in store_history.find_rows("failed"):
        receiver, method, _ = store_history.read_message(store_history.rows[sender, key]["failed", name])
        if keeps_order and sender == outbox.RELAY and method == "add":
            yield receiver


def _find_blocked_workflows(store_history):
    """Yield the sending component and the receiving workflow of each message to a run that has failed."""
    for sender, key, name in store_history.find_rows("message"):
        receiver, method, failures = store_history.read_message(store_history.rows[sender, key]["message", name])
        if failures and method != "add":
            yield sender, receiver.partition("/")[0]
