"""Due times, and which of them run."""

from __future__ import annotations

import math
import random
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest

from quorate import ConfigError
from quorate.app.core._core import slot_of
from quorate.app.core.records.slots import Offer, Timing
from quorate.app.jobs.record import JobPolicy, Record, advance
from quorate.app.jobs.schedule import CronRule, IntervalRule
from quorate.app.placement.plan import next_plan
from quorate.app.placement.table import Worker

HOUR, DAY = 3600, 86_400


def run_all(record, schedule, now, **policy):
    """Let runs end at once. Return their due times, and the time of the next step."""
    dues, runs = [], []
    while True:
        runs, again = advance(record, "job", schedule, JobPolicy(**policy), now, {run.id: "" for run in runs}, set())
        dues += [run.due for run in runs]
        if not runs:
            assert again > now, "a busy loop"
            return dues, again


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("@hourly", "0 * * * *"), (" @Daily\n", "0 0 * * *"), ("@midnight", "0 0 * * *"), ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"), ("@yearly", "0 0 1 1 *"), ("@annually", "0 0 1 1 *"), ("0 3 ? * MON", "0 3 * * 1"),
        ("0 0 3 5 * ?", "0 3 5 * *"), ("0 3 * * sat-sun", "0 3 * * 6,0"), ("0 3 * * Fri-Mon,3", "0 3 * * 5,6,0,1,3"),
        ("0 3 * * 7-1", "0 3 * * 0,1"), ("0 22-2/2 * * *", "0 22,0,2 * * *"), ("0 0 1 nov-feb *", "0 0 1 11,12,1,2 *"),
    ],
)  # fmt: skip
def test_common_spellings_of_cron_are_accepted(written, meant):
    assert list(islice(CronRule(written, "UTC").after(1e9), 20)) == list(islice(CronRule(meant, "UTC").after(1e9), 20))
    assert CronRule(written, "UTC").describe()


@pytest.mark.parametrize("expression", ["@reboot", "", None, "0 25-2 * * *", "0 22-2/0 * * *", "0 0 3 * * ? 2030"])
def test_other_expressions_are_refused(expression):
    with pytest.raises(ConfigError, match="invalid cron expression"):
        CronRule(expression, "UTC")


@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2026-03-29 01:00"),
        ("Europe/Berlin", "2026-10-25 01:00"),
        pytest.param("America/New_York", "2026-03-08 07:00", marks=pytest.mark.slow),
        pytest.param("America/New_York", "2026-11-01 06:00", marks=pytest.mark.slow),
        pytest.param("America/Santiago", "2024-04-07 03:00", marks=pytest.mark.slow),
        pytest.param("America/Santiago", "2024-09-08 04:00", marks=pytest.mark.slow),
    ],
)
def test_every_minute_around_a_change_of_summer_time_is_on_time(zone, change):
    middle = int(datetime.fromisoformat(change).replace(tzinfo=UTC).timestamp())
    minutes = range(middle - 2 * HOUR, middle + 2 * HOUR, 60)
    local = {now: datetime.fromtimestamp(now, ZoneInfo(zone)).replace(tzinfo=None) for now in minutes}
    expected = {"* * * * *": list(minutes), "30 * * * *": list(minutes[30::60])}
    wall = local[minutes[0]]
    while wall <= local[minutes[-1]]:  # a daily job runs when the clock first shows its time or a later one
        due = next(now for now in minutes if local[now] >= wall)
        expected[f"{wall.minute} {wall.hour} * * *"] = expected[f"0 {wall.minute} {wall.hour} * * *"] = [due]
        wall += timedelta(minutes=1)
    for expression, dues in expected.items():
        schedule, now, starts = CronRule(expression, zone), minutes[0] - 1, []
        record = Record(now)
        while now <= minutes[-1]:
            begun, again = run_all(record, schedule, now)
            starts, now = starts + [now] * len(begun), again
        assert starts == dues, expression
        assert schedule.latest(middle + 600) in {dues[-1], middle + 600, middle - 1800} or dues[0] > middle + 600


def test_times_in_the_skipped_hour_are_one_due_time():
    start = datetime(2026, 3, 29, tzinfo=UTC).timestamp()
    schedule = CronRule("0,30 2,3 * * *", "Europe/Berlin")
    assert run_all(Record(start), schedule, start + HOUR, missed="all")[0] == [start + HOUR]


@pytest.mark.parametrize("seconds", [0.01, 0.07, 0.1, 1.1])
def test_interval_is_due_at_exactly_its_due_times(seconds):
    for before, due in pairwise(islice(IntervalRule(seconds).after(1.8e9), 500)):
        assert (IntervalRule(seconds).latest(math.nextafter(due, 0)), IntervalRule(seconds).latest(due)) == (
            before,
            due,
        )


def test_thousands_of_missed_times_all_run():
    assert run_all(Record(0), IntervalRule(1), 2500, missed="all")[0] == list(range(1, 2501))


@pytest.mark.parametrize(("takes", "skips"), [(7, False), (15, True)])
def test_catching_up_skips_new_times_only_if_the_job_is_slower_than_its_schedule(takes, skips):
    record, ends, starts = Record(0), {}, {}
    for now in range(55, 600):
        ended, alive = {id: "" for id in ends if ends[id] == now}, {id for id in ends if ends[id] > now}
        for run in advance(record, "job", IntervalRule(10), JobPolicy("all"), now, ended, alive, since=55)[0]:
            assert not alive
            ends[run.id], starts[run.due] = now + takes, now
    assert list(starts)[:5] == [10, 20, 30, 40, 50]
    assert any(run.outcome == "skipped" for run in record.history) == skips
    assert starts[max(starts)] == max(starts), "it has caught up"


def test_moved_job_is_recognized_in_a_record_without_its_schedule():
    record = Record(0)
    run_all(record, CronRule("0 3 * * *", "UTC"), 3 * HOUR)
    older = Record(record.after, history=record.history)
    assert run_all(older, CronRule("0 5 * * *", "UTC"), 6 * HOUR) == ([], 29 * HOUR)


def test_clock_that_was_a_day_behind_repeats_no_past_runs():
    record = Record(2 * DAY)
    dues = [run_all(record, IntervalRule(60), now, missed="all")[0] for now in (DAY + 1, 2 * DAY + 3, 2 * DAY + 60)]
    assert dues == [[], [], [2 * DAY + 60]]


def test_runs_that_a_wrong_clock_has_planned_are_dropped():
    record = Record(0)
    advance(record, "job", IntervalRule(60), JobPolicy("all", jitter=5), DAY, {}, set())
    (run,) = record.active
    advance(record, "job", IntervalRule(60), JobPolicy("all"), DAY, {run.id: "Oops"}, set())
    assert run_all(record, IntervalRule(60), 2, missed="all")[0] == [60], "its repetition does not wait for a day"
    assert run_all(record, IntervalRule(60), 120, missed="all")[0] == [120]


@pytest.mark.parametrize("seed", range(20))
def test_plan_for_new_jobs_is_stable(seed):
    rng = random.Random(seed)
    jobs = {f"job-{rng.random()}": Timing(seconds=1) for _ in range(10)}
    dropped = Offer(jobs={"dropped": Timing(seconds=1)})
    older = [Worker(f"w{number}", "", "", offers={"jobs": dropped}) for number in range(1, rng.randint(2, 5))]
    workers = [*older, Worker("w0", "", "", offers={"jobs": Offer(jobs=jobs)})]
    plan = next_plan("jobs", 64, next_plan("jobs", 64, None, older), workers)
    assert {plan.owner(slot_of(name.encode(), 64)) for name in jobs} == {"w0"}
    assert next_plan("jobs", 64, plan, workers) is plan
