"""Jobs run once for each due time in the whole cluster, even if workers fail."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps import job_worker
from quorate import ConfigError, InvalidArgument
from quorate.app.jobs.job import create_job
from quorate.app.jobs.record import Active, JobPolicy, Record, advance, trigger
from quorate.app.jobs.schedule import CronRule, IntervalRule, Schedule
from quorate.app.placement import membership

MINUTE = IntervalRule(60)
Tick = q.Run


def step(
    record: Record, now: float, policy: JobPolicy, schedule: Schedule = MINUTE, *, ended: dict[str, str] | None = None,
    alive: set[str] | None = None,
) -> list[Active]:  # fmt: skip
    return advance(record, "job", schedule, policy, now, ended or {}, alive or set())[0]


def test_each_due_time_has_one_run() -> None:
    record = Record(after=30)
    assert step(record, 59, JobPolicy()) == []
    (run,) = step(record, 60, JobPolicy())
    assert run.id == "job@1970-01-01T00:01:00Z"
    assert step(record, 61, JobPolicy(), alive={run.id}) == []
    step(record, 62, JobPolicy(), ended={run.id: ""})
    assert [(ended.id, ended.outcome) for ended in record.history] == [(run.id, "done")]


@pytest.mark.parametrize(("missed", "due"), [("once", [300]), ("all", [60, 120, 180, 240, 300]), ("skip", [])])
def test_due_times_without_a_worker_follow_the_policy(missed: str, due: list[int]) -> None:
    record = Record(after=0)
    runs = step(record, 330, JobPolicy(missed=missed, overlap="allow"))  # type: ignore[arg-type]
    assert [run.due for run in runs] == due
    assert step(record, 331, JobPolicy(), alive={run.id for run in runs}) == []


@pytest.mark.parametrize(("overlap", "begun", "waiting"), [("skip", 0, 0), ("queue", 0, 1), ("allow", 1, 0)])
def test_run_that_overlaps_follows_the_policy(overlap: str, begun: int, waiting: int) -> None:
    policy = JobPolicy(overlap=overlap)  # type: ignore[arg-type]
    record = Record(after=0)
    (first,) = step(record, 60, policy)
    assert len(step(record, 120, policy, alive={first.id})) == begun
    assert len(record.waiting) == waiting
    if waiting:
        (second,) = step(record, 130, policy, ended={first.id: ""})
        assert second.due == 120


def test_run_may_be_annotated_with_an_alias() -> None:
    def report(tick): ...

    report.__annotations__["tick"] = "Tick"
    assert create_job("report", report, MINUTE, JobPolicy()).takes_run


def test_run_is_still_repeated_after_a_day_of_failures() -> None:
    run = Active("run", 0, 0, attempt=1440, begun=True)
    step(Record(after=0, active=[run]), 1, JobPolicy(retry=10_000), ended={run.id: "OSError"})
    assert (run.attempt, run.starts) == (1441, 61)


def test_failed_run_is_repeated_under_its_id_with_growing_pauses() -> None:
    record, policy = Record(after=0), JobPolicy(retry=2)
    (run,) = step(record, 60, policy)
    for now, attempt in ((61, 2), (70, 3)):
        assert step(record, now, policy, ended={run.id: "Oops"}) == []
        (again,) = step(record, now + 5, policy)
        assert (again.id, again.attempt) == (run.id, attempt)
    assert step(record, 80, policy, ended={run.id: "Oops"}) == []
    (end,) = record.history
    assert (end.outcome, end.attempts, end.error) == ("failed", 3, "Oops")


def test_jitter_delays_a_run_by_the_same_time_in_every_worker() -> None:
    policy = JobPolicy(jitter=20.0)
    record, other = Record(after=0), Record(after=0)
    assert step(record, 60, policy) == step(other, 60, policy) == []
    (run,) = record.active
    assert 60 < run.starts < 80
    assert other.active == [run]
    assert step(record, run.starts, policy) == [run]


def test_interrupted_run_is_repeated_at_once() -> None:
    record = Record(after=0)
    (run,) = step(record, 60, JobPolicy())
    (again,) = step(record, 65, JobPolicy())  # by a new owner, which runs nothing
    assert (again.id, again.attempt) == (run.id, 2)


def test_triggered_run_keeps_to_the_policy_for_overlaps() -> None:
    record = Record(after=0)
    trigger(record, "by hand", JobPolicy(), 10)
    trigger(record, "again", JobPolicy(), 11)
    assert [run.id for run in record.active] == ["by hand"]
    assert [(ended.id, ended.outcome) for ended in record.history] == [("again", "skipped")]


def test_cron_is_right_on_the_days_when_clocks_change() -> None:
    """In Berlin, 02:30 does not exist on 2026-03-29 and comes twice on 2026-10-25: it runs once on both days."""
    for day, utc in ((datetime(2026, 3, 28), [1.5, 25.0]), (datetime(2026, 10, 24), [0.5, 24.5, 49.5])):
        start = day.replace(tzinfo=UTC).timestamp()
        hours = [(due - start) / 3600 for due in islice(CronRule("30 2 * * *", "Europe/Berlin").after(start), len(utc))]
        assert hours == utc


def test_latest_due_time_is_the_one_before() -> None:
    for schedule in (CronRule("*/7 * * * *", "Asia/Kolkata"), IntervalRule(420)):
        dues = list(islice(schedule.after(1e9), 20))
        for before, after in pairwise(dues):
            assert schedule.latest(after - 0.5) == before
            assert schedule.latest(after) == after


@pytest.mark.parametrize(
    ("declare", "words"),
    [
        (lambda app: app.cron("0 3 * *"), "invalid cron expression '0 3"),
        (lambda app: app.cron("0 25 * * *"), "invalid cron expression"),
        (lambda app: app.cron("0 3 * * *", tz="Europe/Berlni"), "unknown time zone 'Europe/Berlni'"),
        (lambda app: app.every(0), "invalid interval 0"),
        (lambda app: app.every("5s"), "invalid interval '5s'"),
        (lambda app: app.every(5, missed="never")(lambda: None), "invalid option of a job: Invalid enum value 'never'"),
        (lambda app: app.every(5, retry=-1)(lambda: None), "invalid retry=-1"),
    ],
)  # fmt: skip
def test_wrong_declaration_is_refused(declare: object, words: str) -> None:
    with pytest.raises(ConfigError, match=words.replace("*", r"\*")):
        declare(q.App("wrong"))  # type: ignore[operator]


def test_jobs_take_resources_with_or_without_their_run() -> None:
    app, names = q.App("jobs"), asyncio.Queue()

    @app.every(1e9)
    async def first(current: q.Run, names) -> None:
        names.put_nowait(current.job)

    @app.every(1e9)
    async def second(names: asyncio.Queue) -> None:
        names.put_nowait("second")

    async def main() -> None:
        async with quorate.aio.local() as client:
            with pytest.raises(ConfigError, match="the job first: the parameter names"):
                await app.run(client).__aenter__()
            async with app.run(client, provide={"names": names}):
                for job in app.jobs:
                    await app.trigger(job)
                    assert await names.get() == job

    asyncio.run(asyncio.wait_for(main(), 60))


def app_with_jobs(seen: list[q.Run]) -> q.App:
    app = q.App("jobs")

    @app.every(0.2, missed="all", overlap="queue")
    async def count(run: q.Run) -> None:
        seen.append(run)

    @app.every(1e9)
    def by_hand(run: q.Run) -> None:
        if run.attempt == 1:
            raise RuntimeError("once")
        seen.append(run)

    return app


def test_workers_share_jobs_and_run_each_due_time_once() -> None:
    """Four workers of one process, of which one after the other leaves."""
    seen: list[q.Run] = []

    async def main() -> None:
        async with quorate.aio.local() as client:
            running = [app_with_jobs(seen).run(client, name=f"w{number}") for number in range(4)]
            for worker in running:
                await worker.__aenter__()
            while len(seen) < 5:
                await asyncio.sleep(0.01)
            for worker in running[:3]:
                await worker.__aexit__(None, None, None)
            more = len(seen) + 5
            while len(seen) < more:
                await asyncio.sleep(0.01)
            record = await running[3].app.record("count")
            assert {ended.outcome for ended in record.history} == {"done"}
            await running[3].__aexit__(None, None, None)

    asyncio.run(asyncio.wait_for(main(), 60))
    assert [id for id, times in Counter(run.id for run in seen).items() if times > 1] == []
    dues = sorted(run.due.timestamp() for run in seen)
    assert [round((after - before) / 0.2) for before, after in pairwise(dues)] == [1] * (len(seen) - 1)


def test_triggered_job_runs_now_and_again_if_it_fails() -> None:
    seen: list[q.Run] = []

    async def main() -> None:
        async with quorate.aio.local() as client:
            app = app_with_jobs(seen)
            async with app.run(client):
                id = await app.trigger("by_hand")
                while not any(run.id == id for run in seen):
                    await asyncio.sleep(0.01)
                with pytest.raises(InvalidArgument, match="unknown job 'nightly'"):
                    await app.trigger("nightly")

    asyncio.run(asyncio.wait_for(main(), 60))
    (run,) = [run for run in seen if run.job == "by_hand"]
    assert run.attempt == 2


def test_run_is_not_interrupted_when_other_workers_join(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "HANDOVER_SECONDS", 0.01)
    app = q.App("long")
    begun: list[q.Run] = []
    ended: list[q.Run] = []
    release = asyncio.Event()

    async def work(run: q.Run) -> None:
        begun.append(run)
        await release.wait()
        ended.append(run)

    for number in range(8):
        app.every(1e9, name=f"job-{number}")(work)

    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1") as first:
            for job in app.jobs:
                await app.trigger(job)
            while len(begun) < len(app.jobs):
                await asyncio.sleep(0.01)
            async with app.run(client, name="w2"):
                table = first.watcher.table

                def moving() -> set[int | str]:
                    plan = table.plans["jobs"]
                    return {
                        slot for slot, claim in table.claims["jobs"].items() if plan.owner(int(slot)) != claim.worker
                    }

                definition = app.definitions["jobs"]
                busy = {definition.slot_of(job.encode()) for job in app.jobs}
                while "w2" not in table.plans["jobs"].names or not moving() <= busy:
                    await first.watcher.change(0.1)
                assert moving(), "the plan gives some of these slots to w2"
                release.set()
                while moving():
                    await first.watcher.change(0.1)

    asyncio.run(asyncio.wait_for(main(), 60))
    assert [run.attempt for run in begun] == [1] * 8
    assert len(ended) == 8


@pytest.mark.slow
def test_1000_due_times_have_1000_run_ids_while_workers_are_killed(
    url: str, start_workers: Callable[..., list[Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four processes over three nodes. A run that was interrupted is repeated under its id, and no other one is."""
    file = tmp_path / "ticks"
    file.touch()
    monkeypatch.setenv("TICKS", str(file))
    names = ("w1", "w2", "w3", "w4")
    workers = {worker.name: worker for worker in start_workers(*names, program=Path(job_worker.__file__))}

    def runs() -> list[tuple[str, float, int, str]]:
        lines = [line.split() for line in file.read_text(encoding="utf-8").splitlines()]
        return [(id, float(due), int(attempt), worker) for id, due, attempt, worker in lines]

    killed, wanted = 0, 1000
    deadline = time.monotonic() + 100
    while killed < 2 or len({id for id, *_ in runs()}) < wanted:
        assert time.monotonic() < deadline, len(runs())
        if len(runs()) > 300 * (killed + 1) and killed < 2:
            owner = runs()[-1][3]
            workers[owner].kill()
            wanted = max(wanted, len(runs()) + 300)  # after a slow restart, the second kill comes late
            (workers[owner],) = start_workers(owner, program=Path(job_worker.__file__))
            killed += 1
        time.sleep(0.05)
    all_runs = runs()
    numbers = sorted(round(due / job_worker.SECONDS) for due in {id: due for id, due, *_ in all_runs}.values())
    missing = set(range(numbers[0], numbers[0] + wanted)).difference(numbers)
    assert not missing, "each due time has its run"
    first_attempts = Counter(id for id, _, attempt, _ in all_runs if attempt == 1)
    assert max(first_attempts.values()) == 1
