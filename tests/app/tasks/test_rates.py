"""The rates of a queue cover the last minute, whether or not anybody was looking."""

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.tasks.test_counts import PROGRAMS
from quorate.app.admin.connection import open_admin
from quorate.app.admin.queues import read_queues
from quorate.app.tasks.counting import figures
from quorate.app.tasks.counting.figures import Activity, Census, QueueHistory, TaskCounts
from quorate.testing import run_app


def rates_of(history):
    trend = history.trend_of("jobs")
    return trend.arrivals_per_second, trend.ends_per_second


def add(history, at, *, starts=0, sessions=(1,), is_incoming_recent=True, **counts):
    activities = {1: Activity({})}
    recent = {"work": starts + counts.get("incoming", 0)} if is_incoming_recent else None
    census = Census(at, PROGRAMS, {"work": TaskCounts(**counts)}, [], activities, 0.0, recent)
    history.add(census, sessions)


@pytest.mark.parametrize("is_paused", [True, False])
@in_event_loop
async def test_burst_before_the_first_count_is_in_the_rates_for_a_minute(monkeypatch, is_paused):
    async def read_rates():
        [queue] = (await read_queues(admin, wants_fresh=True))["queues"]
        return queue["arrivals_per_second"], queue["ends_per_second"]

    monkeypatch.setattr(figures, "SAMPLE_SECONDS", 0.0)
    app = q.App("shop")
    jobs = app.queue("jobs")

    @app.task(queue=jobs, retention=0)
    async def work() -> None: ...

    async with run_app(app, workers=2) as rig, open_admin(rig.client, "shop") as admin:
        if is_paused:
            await jobs.pause()
        for _ in range(30):
            await work.start()
        await rig.settle()
        assert await read_rates() == (0.5, 0 if is_paused else 0.5)
        await rig.clock.advance(120)
        assert await read_rates() == (0, 0)


def test_burst_between_two_distant_counts_is_not_lost_with_the_next_count():
    history = QueueHistory()
    add(history, 1000)
    add(history, 2000, starts=400, waiting=400, incoming=200)
    assert rates_of(history) == (10, 0)
    add(history, 2006, waiting=600)
    assert rates_of(history) == (9, 0)
    add(history, 2060, waiting=600)
    assert rates_of(history) == (0, 0)


@pytest.mark.parametrize("doubt", [{"sessions": (1, 2)}, {"is_incoming_recent": False}], ids=["silent", "old rows"])
def test_unknown_past_is_not_taken_for_a_quiet_one(doubt):
    history = QueueHistory()
    add(history, 1000, incoming=500, **doubt)
    assert rates_of(history) == (None, None)
    add(history, 1002, incoming=520, **doubt)
    assert rates_of(history) == (10, 0)
