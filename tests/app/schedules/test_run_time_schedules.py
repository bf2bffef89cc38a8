"""Schedules that are made at run time start one run for each due time."""

from __future__ import annotations

import asyncio
import functools
import inspect
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.schedule_app import START, World
from app.support.fault_rig import PATIENCE, until
from quorate import ConfigError, InvalidArgument, LimitExceeded
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health
from quorate.app.schedules import component

MINUTE = q.Every(60)


def in_world(test=None, **options):
    """Run a coroutine function as a test, with a running app and its schedules as the first arguments."""
    if test is None:
        return functools.partial(in_world, **options)

    def run(**parameters):
        async def main():
            async with World().run(**options) as world:
                await test(world, world.schedules, **parameters)

        asyncio.run(main())

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[2:])
    return run


def run_id(minute, name="a"):
    return f"{name}@2030-01-01T00:{minute:02}:00Z"


async def outcomes(schedules, name="a"):
    return [run.outcome for run in (await schedules.get(name)).history]


async def health(world):
    async with open_admin(world.rig.client, "scheduled") as admin:
        reasons = (await read_health(admin, PATIENCE))["health"]["reasons"]
    return {reason["kind"]: reason["text"] for reason in reasons if reason["kind"] != "unknown"}


async def stop_workers(world):
    for worker in list(world.rig.workers):
        await world.rig.kill(worker)


async def deploy(world, version):
    """Replace the workers by one with another version of the program."""
    await stop_workers(world)
    worker = version.app.run(world.rig.client, ttl=3600)
    worker.clock, worker.used = world.rig.clock, world.rig._maybe_busy_keys
    world.rig.workers.append(await worker.__aenter__())
    table = worker.watcher.table
    await until(lambda: len(table.claims.get("schedules", ())), component.SLOTS)


@in_world
async def test_each_due_time_starts_a_run_with_the_name_and_the_time_as_its_id(world, schedules):
    when = q.Every(timedelta(minutes=1), group="acme", priority=3)
    await schedules.set("a", when, world.Digest, "x")
    await world.advance(120)
    assert world.begun == [("x", "00:01:00"), ("x", "00:02:00")]
    run = await world.Digest.at(run_id(2)).status()
    assert (run.status, run.group, run.priority) == ("completed", "acme", 3)
    status = await schedules.get("a")
    assert (status.when, status.target, status.input, status.active) == (when, "Digest", "x", ())
    assert status.next_due == START + timedelta(seconds=150)
    assert [(run.id, run.outcome) for run in status.history] == [(run_id(1), "done"), (run_id(2), "done")]


@in_world
async def test_task_gets_its_arguments_even_with_the_names_of_those_of_set(world, schedules):
    await schedules.set("a", MINUTE, world.greet, name="anna", when="now", target=2)
    await world.advance(60)
    assert world.begun == [("anna now 2", "00:01:00")]
    assert (await world.greet.at(run_id(1)).status()).status == "completed"
    assert ((status := await schedules.get("a")).target, status.input) == ("greet", ["anna", "now", 2])


def test_workflows_components_and_plain_tasks_can_make_schedules():
    world = World()
    app, schedules = world.app, world.schedules

    @app.workflow(slots=1)
    class SignUp(q.Workflow[str, str]):
        async def run(self, name: str) -> str:
            await schedules.set(name, q.Cron("* * * * *"), world.greet, name)
            return (await schedules.get(name)).target

    @app.sharded(slots=1)
    class Tenant(q.Component[str]):
        @q.call(idempotent=True)
        async def sign_up(self) -> None:
            await schedules.set(self.key, MINUTE, world.greet, self.key)

    @app.task
    def sign_up(name: str) -> list[str]:
        q.wait(schedules.set(name, MINUTE, world.greet, name))
        return [one.name for one in schedules.list()]

    async def main():
        async with world.run(replay=True):
            assert await SignUp.at("a").execute("a", timeout=PATIENCE) == "greet"
            await Tenant.at("b").sign_up()
            assert await sign_up.execute("c") == ["a", "b", "c"]
            await world.advance(60)
            assert world.times == ["00:01:00"] * 3

    asyncio.run(main())


@in_world(start=datetime(2030, 3, 29, 12, tzinfo=UTC))
async def test_time_that_summer_time_skips_is_due_at_the_change(world, schedules):
    await schedules.set("a", q.Cron("30 2 * * *", tz="Europe/Berlin"), world.Digest, "x")
    await world.advance(timedelta(days=3))
    assert world.times == ["01:30:00", "01:00:00", "00:30:00"]


@in_world
async def test_set_replaces_keeps_a_pause_and_changes_nothing_if_repeated(world, schedules):
    await schedules.set("a", MINUTE, world.Digest, "x")
    await world.advance(40)
    before = await schedules.get("a")
    await schedules.set("a", MINUTE, world.Digest, "x")
    assert await schedules.get("a") == before
    await schedules.pause("a")
    await schedules.set("a", q.Cron("*/5 * * * *"), world.Other, "y")
    await world.advance(300)
    assert ((status := await schedules.get("a")).paused, status.next_due) == (True, None)
    await schedules.resume("a")
    await world.advance(300)
    assert world.begun == [("x", "00:01:00"), ("y", "00:10:00")]
    assert (await world.Other.at(run_id(10)).status()).status == "completed"


@in_world
async def test_deleted_schedule_starts_nothing_and_leaves_no_row(world, schedules):
    await schedules.set("a", q.Every(60, overlap="queue"), world.Digest, "wait")
    await world.advance(120)
    assert (await schedules.delete("a"), await schedules.delete("a")) == (True, False)
    await world.Digest.at(run_id(1)).signal(world.Digest.go, None)
    await world.advance(timedelta(days=2))
    assert (world.times, await schedules.get("a")) == (["00:01:00"], None)
    assert [one async for one in schedules.list()] == []
    for kind in ("head", "reminder", "message"):
        assert not await world.rig.running.store.entries("schedules", kind, None, None, 10)


@pytest.mark.parametrize(
    ("overlap", "times", "history"),
    [
        ("skip", ["00:01:00"], ["skipped", "done"]),
        ("queue", ["00:01:00", "00:02:30"], ["done"]),
        ("allow", ["00:01:00", "00:02:00"], ["done"]),
    ],
)
@in_world
async def test_due_time_during_an_active_run_follows_overlap(world, schedules, overlap, times, history):
    await schedules.set("a", q.Every(60, overlap=overlap), world.Digest, "wait")
    await world.advance(120)
    assert (await schedules.get("a")).waiting == ((run_id(2),) if overlap == "queue" else ())
    await world.Digest.at(run_id(1)).signal(world.Digest.go, None)
    await world.rig.settle()
    assert (world.times, await outcomes(schedules)) == (times, history)


@pytest.mark.parametrize(
    ("missed", "overlap", "minutes"),
    [("once", "skip", [20]), ("skip", "skip", []), ("all", "skip", range(1, 21)), ("all", "allow", range(1, 21))],
)
@in_world(workers=1)
async def test_due_times_without_a_worker_follow_missed(world, schedules, missed, overlap, minutes):
    await schedules.set("a", q.Every(60, missed=missed, overlap=overlap), world.Digest, "x")
    await stop_workers(world)
    await world.advance(1200)
    await world.rig.start_worker()
    await world.rig.settle()
    assert sorted([run.id async for run in world.app.runs(world.Digest)]) == list(map(run_id, minutes))
    assert len(world.begun) == len(minutes)
    assert len(await outcomes(schedules)) == min(len(minutes), 10)


@in_world
async def test_jitter_spreads_the_starts_and_keeps_the_ids(world, schedules):
    for name in "abcd":
        await schedules.set(name, q.Every(60, jitter=20), world.Digest, name)
    await world.advance(55)
    assert len(set(world.times)) > 2
    assert all("00:01:00" <= time <= "00:01:20" for time in world.times)
    assert sorted([run.id async for run in world.app.runs(world.Digest)]) == [run_id(1, name) for name in "abcd"]


@in_world
async def test_trigger_works_while_paused_follows_overlap_and_never_repeats_an_id(world, schedules):
    await schedules.set("a", MINUTE, world.Digest, "x")
    await schedules.pause("a")
    for _ in range(12):
        id = await schedules.trigger("a")
        await world.rig.settle()
        await world.Digest.at(id).result()
    assert len(world.begun) == 12
    await schedules.set("a", MINUTE, world.Digest, "wait")
    assert [await schedules.trigger("a") is None for _ in range(2)] == [False, True]


@in_world
async def test_failed_run_is_in_the_history_and_holds_nothing_up(world, schedules):
    await schedules.set("a", MINUTE, world.Digest, "decline")
    await world.advance(120)
    history = (await schedules.get("a")).history
    assert [(run.outcome, run.error) for run in history] == [("failed", "Declined: not today")] * 2


@in_world(workers=1)
async def test_start_whose_input_no_longer_fits_is_set_aside_and_holds_nothing_up(world, schedules):
    await schedules.set("a", q.Every(3600), world.Digest, "x")
    await deploy(world, version := World(has_digest=False, has_numbers=True))
    await world.advance(4500)
    await until(lambda: reason(world, "messages_set_aside"), "schedules has 1 set-aside message, for 16 minutes")
    await schedules.set("a", q.Every(3600), version.Digest, 7)
    await world.advance(3600)
    history = [(run.outcome, run.error) for run in (await schedules.get("a")).history]
    assert history == [("failed", "its start was set aside or dropped"), ("done", "")]


@in_world
async def test_runs_that_never_end_are_bounded_even_if_they_may_overlap(world, schedules, monkeypatch):
    monkeypatch.setattr(component, "WAITING_MAX", 2)
    await schedules.set("a", q.Every(60, overlap="allow"), world.Digest, "wait")
    await world.advance(300)
    assert (len(world.begun), await outcomes(schedules)) == (3, ["skipped"] * 2)


@in_world
async def test_health_names_a_schedule_that_a_stuck_run_holds_up(world, schedules):
    await schedules.set("a@b", MINUTE, world.Digest, "bug")
    await schedules.set("free", q.Every(60, overlap="allow"), world.Digest, "bug")
    await world.advance(120)
    text = f"the schedule 'a@b' waits for the stuck run '{run_id(1, 'a@b')}' of Digest; resume or end that run"
    await until(lambda: reason(world, "schedule_held_up"), text)
    await schedules.delete("a@b")
    await until(lambda: reason(world, "schedule_held_up"), None)


async def reason(world, kind):
    return (await health(world)).get(kind)


@in_world(workers=1)
async def test_start_waits_in_sight_while_a_deployment_lacks_its_target(world, schedules):
    await schedules.set("a", MINUTE, world.Digest, "x")
    await deploy(world, World(has_digest=False))
    await world.advance(150)
    assert ((await schedules.get("a")).active, await outcomes(schedules)) == ((run_id(1),), ["skipped"] * 2)
    await until(lambda: reason(world, "messages_waiting"), "schedules has 1 waiting message, for 2 minutes")
    await deploy(world, version := World())
    await until(lambda: outcomes(schedules), ["skipped", "skipped", "done"])
    assert len(version.begun) == 1


@in_world(workers=1)
async def test_new_target_is_not_held_up_by_one_that_is_gone(world, schedules):
    await schedules.set("a", MINUTE, world.Digest, "x")
    await deploy(world, version := World(has_digest=False))
    await world.advance(60)
    await schedules.set("a", MINUTE, world.Other, "y")
    await world.advance(60)
    assert version.begun == [("y", "00:02:00")]
    assert (await schedules.get("a")).history[0].error == "no worker declares Digest"


@in_world
async def test_list_is_sorted_by_name_and_takes_a_prefix(world, schedules):
    names = ["a", "b/", "b/1", "b/é", "b/😀", "b0"]
    for name in reversed(names):
        await schedules.set(name, MINUTE, world.Digest, name)
    assert [one.name async for one in schedules.list()] == names
    assert [one async for one in schedules.list(prefix="b/")] == [await schedules.get(name) for name in names[1:5]]


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: q.Cron("61 * * * *"), "invalid cron expression"),
        (lambda: q.Cron("0 0 30 2 *"), "invalid cron expression"),
        (lambda: q.Cron(""), "invalid cron expression"),
        (lambda: q.Cron(None), "invalid cron expression"),
        (lambda: q.Cron("@daily", tz="Mars/Olympus"), "unknown time zone"),
        (lambda: q.Cron("@daily", tz="../etc"), "unknown time zone"),
        (lambda: q.Every(0), "invalid interval"),
        (lambda: q.Every("1h"), "invalid interval"),
        (lambda: q.Every(1, missed="some"), "missed"),
        (lambda: q.Every(1, overlap=True), "overlap"),
        (lambda: q.Every(1, jitter=-1), "jitter"),
        (lambda: q.Every(1, group=""), "invalid group"),
        (lambda: q.Every(1, priority=0.5), "invalid priority"),
    ],
)
def test_invalid_due_times_are_refused(make, text):
    with pytest.raises(InvalidArgument, match=text):
        make()


@in_world
async def test_bad_input_is_refused_and_stores_nothing(world, schedules):
    stranger = q.App("other").workflow(type("Stranger", (world.Digest,), {}))
    for arguments, text in [
        *[((name, MINUTE, world.Digest, "x"), "invalid name") for name in ("", "é" * 101, "a\n", "\ud800", 7)],
        (("a", "* * * * *", world.Digest, "x"), "expected q.Cron"),
        *[(("a", MINUTE, target, "x"), "invalid target") for target in ("Digest", print, int, stranger)],
        (("a", MINUTE, world.Digest, 7), "Expected `str`"),
        (("a", MINUTE, world.greet, 7), "Expected `str`"),
        (("a", MINUTE, world.greet), "is missing"),
        (("a", MINUTE, world.Digest), "is missing"),
        (("a", MINUTE, world.Digest, "x", "y"), "takes 1 arguments"),
    ]:
        with pytest.raises(InvalidArgument, match=text):
            await schedules.set(*arguments)
    with pytest.raises(LimitExceeded, match="at most 32,768 fit"):
        await schedules.set("a", MINUTE, world.Digest, "x" * 40_000)
    for method in (schedules.pause, schedules.resume, schedules.trigger):
        with pytest.raises(InvalidArgument, match="there is no schedule 'a'"):
            await method("a")
    with pytest.raises(InvalidArgument, match="invalid prefix"):
        schedules.list(prefix=None)
    assert [one async for one in schedules.list()] == []


def test_declaring_schedules_must_precede_the_start_of_the_app():
    async def main():
        plain, world = q.App("scheduled"), World()
        plain.singleton(type("Billing", (Billing,), {}))
        async with quorate.aio.local() as client, plain.run(client):
            with pytest.raises(ConfigError, match="is running without schedules"):
                plain.schedules()
            async with world.app.run(client):
                assert world.app.schedules() is world.schedules

    class Billing(q.Component[None]):
        pass

    asyncio.run(main())


@pytest.mark.parametrize(
    ("written", "usual"),
    [
        ("0 7 * * ? *", "0 7 * * *"), ("0 7 ? * MON-FRI *", "0 7 * * 1-5"), ("0/15 * ? * 1,7 *", "0/15 * * * 0,6"),
        ("0 7 ? * 6L *", "0 7 * * 5L"), ("0 7 ? * 2#3 *", "0 7 * * 1#3"), ("0 0 7 * * ?", "0 7 * * *"),
        ("0 30 ? * * *", "30 * * * *"),
    ],
)  # fmt: skip
def test_expressions_of_aws_keep_their_meaning(written, usual):
    assert str(q.Cron(written)) == str(q.Cron(usual))


def test_time_zone_may_be_an_object_or_in_any_letter_case():
    for zone in ZoneInfo("America/New_York"), " america/new york ":
        assert q.Cron("0 7 * * *", tz=zone) == q.Cron("0 7 * * *", tz="America/New_York")
    assert {q.Cron("0 7 * * *", tz=zone).tz.upper() for zone in ("utc", UTC)} == {"UTC"}
    with pytest.raises(InvalidArgument, match="A year is not supported"):
        q.Cron("0 7 * * ? 2031")


@in_world
async def test_names_and_groups_may_have_any_space(world, schedules):
    for name in "Acme\u00a0Inc", "山田\u3000太郎", "نامه\u200cها":
        await schedules.set(name, q.Every(60, group=name), world.Digest, "x")
    await world.advance(60)
    assert len(world.begun) == 3


@in_world
async def test_pause_during_the_jitter_skips_the_run(world, schedules):
    await schedules.set("a", q.Every(60, jitter=50), world.Digest, "x")
    await world.advance(31)
    await schedules.pause("a")
    await world.advance(120)
    assert (world.begun, await outcomes(schedules)) == ([], ["skipped"])
