"""Checks the law *arrival*: an ``enqueue`` says whether it has stored its task, which gets one run with its options.

The run exists from its commit on, so all other laws apply to it from then.
"""

import math

from quorate.errors import InvalidArgument
from simulator.laws import rows
from simulator.laws.judge import Violation

LAW = "arrival"


def check(judge):
    for row in judge.stage.enqueued_rows:
        runs = rows.runs_of(judge, row)
        twins = [one for one in judge.stage.enqueued_rows if (one.receiver, one.label) == (row.receiver, row.label)]
        yield from _check_answer(judge, row, runs)
        if any(map(judge.other_starts_of, runs)):
            runs = [run for run in runs if run.writes[0].record.is_unchecked]
        for count, run in enumerate(runs, 1):
            if count > sum(twin.at <= run.since and twin.refusal is None for twin in twins):
                rule = "a row gets only one run" if count > 1 else "enqueue says whether its row is stored"
                yield Violation(LAW, rule, f"{row} has {len(runs)}")
            yield from min((list(_check_options(judge, twin, run)) for twin in twins), key=len)


def _check_answer(judge, row, runs):
    has_run = any(run.since <= row.acknowledged_at and row.at <= run.until for run in runs)
    if row.acknowledged_at < math.inf and not has_run:
        yield Violation(LAW, "an acknowledged row has a run", f"{row} has none")
    if isinstance(row.refusal, InvalidArgument) and not rows.is_id_taken(judge, row, math.inf):
        yield Violation(LAW, "a row is refused only for another input", f"{row} has got {row.refusal!r:.200}")


def _check_options(judge, row, run):
    record = run.writes[0].record
    if (record.group, record.priority) != (row.options.get("group", ""), row.options.get("priority", 0)):
        yield Violation("truth", "a run has the options of its start", f"{run.name} lacks {row.options}")
    if abs(record.due - row.wall_time - row.options.get("after", 0)) > judge.stage.clocks.spread(row.at, run.since):
        text = f"{run.name} is due {record.due - row.wall_time:.3f} s after it"
        yield Violation("order", "the position in a queue counts from enqueue", text)
    yield from rows.check_times(judge, row, run)
