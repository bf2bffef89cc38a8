"""Jobs through restarts, wrong clocks, failed commits, hand-overs and deployments."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
import threading
from datetime import timedelta

import pytest

import quorate.aio
import quorate.app as q
from quorate import ConnectionLost, Unreachable, Unsupported
from quorate.app.jobs import scheduler
from quorate.app.jobs.control import JobControl
from quorate.app.model.clock import Clock
from quorate.app.model.extensions import Observer
from quorate.app.placement import membership, plan

HOUR, DAY = 3600, 86_400
MIDNIGHT = 20_000 * DAY


class WallClock(Clock):
    """Shows the time that the test sets. As with a real clock, setting it rings no alarm."""

    def __init__(self, seconds):
        self.seconds = seconds

    def now(self):
        return MIDNIGHT + self.seconds


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(scheduler, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(scheduler, "GRACE_SECONDS", 0.01)
    monkeypatch.setattr(plan, "BUSY_SECONDS", 0.01)
    monkeypatch.setattr(membership, "HANDOVER_SECONDS", 0.01)


def play(story):
    async def main():
        async with quorate.aio.local() as client:
            await story(client)

    asyncio.run(asyncio.wait_for(main(), 50))


async def until(condition):
    while not condition():
        await asyncio.sleep(0.002)


async def set_time(running, seconds):
    running.clock.seconds = seconds
    await until(lambda: len(running.host.owned) == 64 and running.scheduler.is_idle)


@contextlib.asynccontextmanager
async def worker(app, client, seconds=0):
    running = app.run(client)
    running.clock = WallClock(seconds)
    async with running:
        await set_time(running, seconds)
        yield running


def recording(seen, schedule, **options):
    app = q.App("jobs")

    @(app.cron if isinstance(schedule, str) else app.every)(schedule, **options)
    async def job(run: q.Run):
        seen.append(run.due.timestamp() - MIDNIGHT)

    return app


async def outcome(app, job="job"):
    while not (record := await app.record(job)).history:
        await asyncio.sleep(0.002)
    return record.history[-1].outcome, record.history[-1].attempts


@pytest.mark.parametrize(
    ("schedule", "missed", "back", "expected"),
    [(1, "all", 150, list(range(1, 151))), (timedelta(hours=1), "once", HOUR + 60, [HOUR]), (60, "skip", 90, [])],
)
def test_first_due_times_fall_into_a_restart(schedule, missed, back, expected):
    async def story(client):
        seen = []
        for seconds in (0, back):
            async with worker(recording(seen, schedule, missed=missed), client, seconds):
                pass
        assert seen == expected

    play(story)


@pytest.mark.parametrize(("stops", "hours"), [(4, [3, 29]), (2, [5, 29])])
def test_daily_job_that_is_moved_to_a_past_hour_runs_once_that_day(stops, hours):
    async def story(client):
        seen = []
        async with worker(recording(seen, "0 3 * * *"), client) as running:
            await set_time(running, stops * HOUR)
        async with worker(recording(seen, "0 5 * * *"), client, 6 * HOUR) as running:
            await set_time(running, 29 * HOUR)
        assert seen == [hour * HOUR for hour in hours]

    play(story)


def test_job_recovers_from_a_clock_that_was_a_day_ahead(caplog):
    async def story(client):
        seen = []
        async with worker(recording(seen, 1), client) as running:
            for seconds in (1, DAY + 2, 3.5, 4, 5):
                await set_time(running, seconds)
        assert seen == [1, DAY + 2, 4, 5]

    play(story)
    assert caplog.text.count("clock") == 1


def test_paused_job_stays_paused_after_a_restart_and_makes_nothing_up():
    async def story(client):
        seen = []
        app = recording(seen, 10, missed="all")
        async with worker(app, client):
            await app.pause("job")
        async with worker(app, client, 35) as running, q.App("jobs").connect(client) as console:
            control = JobControl("jobs", console.caller, console.watcher.table)
            assert control.schedules()["job"].describe() == "Every 10 seconds"
            assert (await control.record("job")).paused
            assert await control.trigger("job") != await control.trigger("job")
            await set_time(running, 55)
            await app.resume("job")
            await set_time(running, 60)
        assert set(seen) == {35, 60}

    play(story)


def test_observers_learn_how_late_a_run_starts():
    reports = []

    class Lateness(Observer):
        def late(self, *report):
            reports.append(report)

    async def story(client):
        app = recording([], 10)
        app.extensions.observers.append(Lateness())
        async with worker(app, client) as running:
            await set_time(running, 13)

    play(story)
    assert reports == [("job", "jobs", 3)]


def test_wrapped_job_is_awaited_and_its_exit_fails_only_the_run():
    async def job():
        sys.exit()

    async def story(client):
        app = q.App("jobs")
        app.every(DAY, retry=0)(functools.wraps(job)(lambda: job()))
        async with worker(app, client):
            await app.trigger("job")
            assert await outcome(app) == ("failed", 1)

    play(story)


class Blocking:
    """An app whose job runs until it is released. The async form ignores cancellation for that long."""

    def __init__(self, form, **options):
        self.app, self.release, self.events = q.App("jobs"), threading.Event(), []
        self.app.every(10, name="job", **options)(self.plain if form == "def" else self.coroutine)

    def plain(self):
        self.events.append("start")
        self.release.wait(50)
        self.events.append("end")

    async def coroutine(self):
        self.events.append("start")
        try:
            await until(self.release.is_set)
        finally:
            await until(self.release.is_set)
            self.events.append("end")


@pytest.mark.parametrize("form", ["def", "async"])
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("failing", [1, 2, 3], ids=["at the start", "during the run", "at the end"])
def test_run_happens_once_if_a_commit_fails(form, is_stored, failing, monkeypatch):
    async def story(client):
        job, commits = Blocking(form, retry=0), []
        async with worker(job.app, client) as running:
            store = running.store.commit

            async def commit(changes):
                commits.append(changes)
                if len(commits) != failing:
                    return await store(changes)
                if is_stored:
                    await store(changes)
                raise (ConnectionLost if is_stored else Unreachable)("the store is away")

            monkeypatch.setattr(running.store, "commit", commit)
            running.clock.seconds = 10
            await until(lambda: job.events)
            running.clock.seconds = 20
            assert await outcome(job.app) == ("skipped", 0)
            job.release.set()
            await set_time(running, 21)
            assert await outcome(job.app) == ("done", 1)
        assert len(commits) >= failing
        assert job.events == ["start", "end"]

    play(story)


@pytest.mark.parametrize("form", ["def", "async"])
def test_run_does_not_overlap_itself_when_a_lost_slot_comes_back(form):
    async def story(client):
        job = Blocking(form)
        async with worker(job.app, client) as running:
            await job.app.trigger("job")
            await until(lambda: job.events)
            await running.membership._session.close()
            running.clock.seconds = 10
            await until(lambda: running.host._lost and len(running.host.owned) == 64)
            await job.app.trigger("job")
            assert await outcome(job.app) == ("skipped", 0)
            job.release.set()
            await set_time(running, 11)
        assert job.events == ["start", "end"] * (len(job.events) // 2)

    play(story)


@pytest.mark.parametrize(("form", "attempts"), [("def", 1), ("async", 2)])
def test_drained_worker_keeps_a_job_until_its_code_has_ended(form, attempts):
    async def story(client):
        job = Blocking(form)
        async with worker(job.app, client) as first:
            await job.app.trigger("job")
            await until(lambda: job.events)
            second = job.app.run(client)
            second.clock = first.clock
            async with second:
                await first.client.put(f"live/drains/{first.name}", b"1")
                await until(lambda: len(first.host.owned) <= 1)
                await until(lambda: form == "def" or first.scheduler.runners["job"].is_interrupted)
                assert len(first.host.owned) == 1
                job.release.set()
                assert await outcome(job.app) == ("done", attempts)
                await until(lambda: not first.host.owned)
        assert job.events == ["start", "end"] * attempts

    play(story)


@pytest.mark.parametrize("removed", [[], ["removed"]])
def test_jobs_run_on_workers_that_know_them(removed):
    def version(names):
        app = q.App("jobs")
        for name in names:
            app.every(1e9, name=name)(lambda: None)
        return app

    async def story(client):
        old, new = version(["shared", *removed]), version(["shared", *(f"new-{number}" for number in range(8))])
        async with old.run(client), old.run(client):
            async with new.connect(client):
                with pytest.raises(Unsupported, match="no running worker has the job 'new-0'"):
                    await new.trigger("new-0")
            async with new.run(client):
                for app in (new, old):
                    for name in app.jobs:
                        await app.trigger(name)
                        assert await outcome(app, name) == ("done", 1)

    play(story)


def test_job_that_is_woken_while_its_record_loads_gets_another_step():
    async def story(client):
        async with worker(Blocking("async").app, client) as running:
            runner = running.scheduler.runners["job"]
            record = await running.app.record("job")

            class WakingState:
                async def get(self, type, default):
                    runner.wake()
                    return record

            await runner.step(runner.owned, WakingState(), may_start=False)
            assert runner.is_due

    play(story)
