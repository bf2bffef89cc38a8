"""Checks the law *arrival*: each acknowledged ``enqueue`` gets one run, in order, and without a further request.

The order holds only while it is calm, and not among the starts that are under way. So those checks ignore what happens
within ``_relay_seconds()`` of the beginning and of the end of a row's wait.
"""

import collections
import itertools
import math
from typing import NamedTuple

from quorate.errors import NoSuchRun
from simulator.laws import queues, rows
from simulator.laws.judge import Violation
from simulator.laws.queues import hand_out_seconds
from simulator.playing.callers import REQUEST_SECONDS
from simulator.subjects import enqueuing

LAW = "arrival"
PAUSE_SECONDS_MAX = 1.0
"""The longest pause of a relay that knows of waiting rows."""
HOLD_SECONDS = 0.5
"""For this long, an owner may hold the start of a quick task while another worker could take it."""


class Wait(NamedTuple):
    """The time from the commit of a row to that of its run."""

    row: object
    run: object
    since: float
    until: float


def check(judge):
    for row in judge.stage.enqueued_rows:
        yield from _check_outcome(judge, row)
        yield from _check_early_requests(judge, row)
    waits = sorted(find_waits(judge), key=lambda wait: wait.until)
    for wait in waits:
        yield from _check_pace(judge, wait, waits)
        yield from _check_order(judge, wait, waits)
        yield from _check_turns(judge, wait, waits)
    yield from _check_held_starts(judge, waits)
    yield from _check_repeated_ids(judge)


def find_unrelayed_rows(judge):
    """Return a candidate violation for each row that is left."""
    return [
        Violation(LAW, "a row is relayed without a further request", f"{row} waits")
        for row in judge.stage.enqueued_rows
        if row.name in judge.stage.cluster.incoming_rows
    ]


def _stored_at(judge, row):
    return judge.stage.cluster.row_stored_at.get(row.name, math.inf)


def _twins_of(judge, row):
    """Return the rows with this row's id and input, including itself. They may share one run."""
    return [other for other in judge.stage.enqueued_rows if (other.receiver, other.label) == (row.receiver, row.label)]


def _is_also_started(judge, row):
    return any(judge.other_starts_of(history) for history in rows.runs_of(judge, row))


def _is_only_start(judge, row):
    return len(_twins_of(judge, row)) == 1 and not _is_also_started(judge, row)


def _check_outcome(judge, row):
    stored_at, runs, twins = _stored_at(judge, row), rows.runs_of(judge, row), _twins_of(judge, row)
    if stored_at > row.acknowledged_at or (row.is_refused and stored_at < math.inf):
        yield Violation("truth", "enqueue says whether its row is stored", f"it does not for {row}")
    if rows.is_set_aside(judge, row):
        if not any(
            twin.form == "garbled" or rows.is_id_taken(judge, twin, rows.set_aside_at(judge, row)) for twin in twins
        ):
            yield Violation(LAW, "a row is set aside only for a cause", f"{row} is set aside")
    elif stored_at < (judge.first_idle_at or 0.0) and not any(run.until >= stored_at for run in runs):
        yield Violation(LAW, "a row gets a run", f"{row} has none")
    if _is_also_started(judge, row):
        runs = [run for run in runs if run.writes[0].record.enqueued]
    for count, run in enumerate(runs, 1):
        if count > sum(_stored_at(judge, twin) <= run.since for twin in twins):
            yield Violation(LAW, "a row gets only one run", f"{row} has {len(runs)}")
        yield from min((list(_check_options(judge, twin, run)) for twin in twins), key=len)


def _check_early_requests(judge, row):
    """Check that the id of a row works at once: before its run exists, ``NoSuchRun`` comes only after a timeout."""
    for request in judge.requests if row.form != "garbled" else ():
        is_for_row = request.run == row.receiver and request.action in ("status", "cancel", "result")
        if is_for_row and request.began >= row.acknowledged_at and isinstance(request.error, NoSuchRun):
            has_waited = request.ended - request.began > 0.8 * request.options.get("timeout", REQUEST_SECONDS)
            if not (has_waited or judge.store_history.histories_of(row.receiver, row.at, request.ended)):
                yield Violation(LAW, "the id of a row works at once", f"{request} has raised {request.error!r}")


def _check_options(judge, row, run):
    record = run.writes[0].record
    if (record.group, record.priority) != (row.options.get("group", ""), row.priority):
        yield Violation("truth", "a run has the options of its start", f"{run.name} lacks {row.options}")
    spread = judge.stage.clocks.spread(row.at, run.since)
    if record.due and abs(record.due - row.wall_time - row.options.get("after", 0)) > spread + 1e-6:
        text = f"{run.name} is due {record.due - row.wall_time:.3f} s after it"
        yield Violation("order", "the position in a queue counts from enqueue", text)
    yield from rows.check_times(judge, row, run)


def _is_older(judge, row, other):
    """Return whether a row was stored before another of its lane was written, also by the clocks of their writers."""
    return row.lane == other.lane and _stored_at(judge, row) < other.at and row.wall_time < other.wall_time


def _check_repeated_ids(judge):
    named = [row for row in judge.stage.enqueued_rows if not row.receiver.endswith("/") and row.form != "garbled"]
    for first, second in itertools.combinations(named, 2):
        if first.receiver == second.receiver and first.label != second.label and _is_older(judge, first, second):
            runs = judge.store_history.histories_of(first.receiver, first.at)
            if runs and runs[0].input == second.label and _is_only_start(judge, second):
                yield Violation(LAW, "the first row of an id wins", f"{second} has overtaken {first}")


# The order


def find_waits(judge):
    """Yield the wait of each row that has an id to itself."""
    for row in judge.stage.enqueued_rows:
        runs = rows.runs_of(judge, row)
        if runs and _is_only_start(judge, row) and not rows.is_id_taken(judge, row, runs[0].since):
            yield Wait(row, runs[0], _stored_at(judge, row), runs[0].since)


def _relay_seconds(story):
    return hand_out_seconds(story) + story.message_seconds


def _is_calm(judge, row, begin, end):
    """Return whether nothing delays a row. A failed start pauses, for up to as long as its fault has lasted."""
    faults = (one for one in judge.stage.fault_intervals if one.since <= end and one.until >= _stored_at(judge, row))
    is_disturbed = any(begin <= one.until + (one.active_until - one.since) for one in faults)
    return not (is_disturbed or judge.stage.had_change_of_workers(begin, end))


def _arrivals_between(judge, row, begin, end, waits):
    """Return the rows that the relay has certainly chosen in a calm part of the wait of ``row``."""
    margin = _relay_seconds(judge.story)
    arrivals = [wait for wait in waits if begin + margin < wait.until < end - margin]
    return [wait.row for wait in arrivals if _is_calm(judge, row, wait.until - margin, end)]


def _check_pace(judge, wait, waits):
    """Check that the relay does not rest while a row waits. A later row would wake it, and hide that."""
    times = [other.until for other in waits] + judge.stage.cluster.row_deletion_times
    times = sorted(time for time in times if wait.since < time <= wait.until)
    for begin, end in itertools.pairwise([wait.since, *times]):
        if end - begin > PAUSE_SECONDS_MAX + 2 * _relay_seconds(judge.story) and _is_calm(judge, wait.row, begin, end):
            text = f"{wait.row} has waited for {end - begin:.2f} s in which no row was relayed"
            yield Violation(LAW, "a row is relayed without a further request", text)


def _check_held_starts(judge, waits):
    """Judge a task that has never waited as a run by the laws of queues, for the time in which its start was held."""
    if judge.story.message_seconds or judge.story.knobs.keys() & enqueuing.NARROW_RELAY.keys():
        return  # its row may have waited for the relay instead
    executions = queues.find_stays(judge, "executing")
    for row, run, since, until in waits:
        if run.writes[0].stage == "executing" and _is_calm(judge, row, since, until):
            stay = queues.Stay(run, "waiting", since + HOLD_SECONDS, until, row.wall_time, "")
            yield from queues.check_wait(judge, stay, executions)


def _check_order(judge, wait, waits):
    row = wait.row
    for other in _arrivals_between(judge, row, wait.since, wait.until, waits):
        if other.task == row.task and other.priority < row.priority and "old" not in (row.form, other.form):
            yield Violation(LAW, "higher priorities are relayed first", f"{other} has overtaken {row}")
        elif _is_older(judge, row, other):
            yield Violation(LAW, "the rows of a group are relayed in order", f"{other} has overtaken {row}")


def _check_turns(judge, wait, waits):
    """Check that no other task, or group of the same priority, has had three turns while this one had none."""
    row, turn_rows = wait.row, judge.story.knobs.get(enqueuing.TURN_KNOB, math.inf)
    peers = [one for one in waits if one.row.task == row.task and one.row.priority == row.priority]
    peers = [one for one in peers if "old" not in (row.form, one.row.form) or not row.priority]
    for rule, part, rivals in (("tasks take turns", "task", waits), ("groups take turns", "lane", peers)):
        own_turns = [one.until for one in waits if getattr(one.row, part) == getattr(row, part)]
        begin = max([wait.since, *(time for time in own_turns if time < wait.until)])
        arrivals = _arrivals_between(judge, row, begin, wait.until, rivals)
        for rival, count in collections.Counter(getattr(other, part) for other in arrivals).items():
            if count > 2 * turn_rows:
                yield Violation(LAW, rule, f"{count} rows of {rival} have overtaken {row}")
