"""``failed_retention`` and ``min_retention``."""

import asyncio
import contextlib
import math

import pytest

import quorate
import quorate.app as q
from app.support.apps.health_app import health_with, speed_up_monitor
from app.support.apps.history_app import Mill
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from node.secret_files import quorate_secret
from quorate.app.history import early, oldest
from quorate.app.stores.reserve import read_usage
from quorate.app.tasks import erasure
from quorate.app.tasks.stores import headroom
from quorate.app.values.json import timestamp
from quorate.store.views import Limit
from quorate.testing import run_app

HOUR = 3600


@pytest.fixture(autouse=True)
def _watch_closely(monkeypatch):
    monkeypatch.setattr(early, "PAUSE_SECONDS_MAX", 0.005)
    monkeypatch.setattr(erasure, "USAGE_SECONDS_MIN", 0.005)
    monkeypatch.setattr(erasure, "USAGE_SECONDS_MAX", 0.005)


async def has_room(client):
    return all(used <= 0.8 * most for used, most in (await read_usage(client)).values())


async def end_order(mill, id, *, sleeps=0, succeeds=True):
    run = mill.Order.at(id, timeout=PATIENCE)
    await run.start(sleeps)
    await run.signal(mill.Order.go, succeeds)
    with contextlib.suppress(q.StepFailed):
        await run.result(timeout=PATIENCE)


@pytest.mark.parametrize("option", ["failed_retention", "min_retention"])
@pytest.mark.parametrize("value", [-1, "a day", math.nan])
def test_invalid_retention_is_refused(option, value):
    with pytest.raises(quorate.InvalidArgument, match=f"invalid {option}="):
        Mill(**{option: value})


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({"retention": HOUR}, []),
        ({"retention": HOUR, "failed_retention": 3 * HOUR}, ["bad", "of bad"]),
        ({"retention": 3 * HOUR, "failed_retention": HOUR}, ["canceled", "good"]),
    ],
)
@in_event_loop
async def test_failed_runs_have_their_own_retention(options, kept):
    mill = Mill(**options)
    async with run_app(mill.app) as rig:
        await end_order(mill, "bad", succeeds=False)
        await mill.end("good")
        await (await mill.grind.at("canceled", after=60).start("corn")).cancel()
        await rig.clock.advance(2 * HOUR)
        assert await mill.ids() == kept
        await rig.clock.advance(2 * HOUR)
        assert await mill.ids() == []


@in_event_loop
async def test_full_store_keeps_young_failed_open_and_exempt_runs(monkeypatch):
    speed_up_monitor(monkeypatch)
    mill = Mill(min_retention=HOUR)

    @mill.app.task(min_retention=None)
    async def audit(text: str) -> None:
        pass

    async with run_app(mill.app, workers=2) as rig:
        await mill.end("exempt", task=audit)
        await mill.end("failed", "stone")
        await mill.end("completed")
        await end_order(mill, "long", sleeps=200)
        await mill.Order.at("open").start(0)
        await (await mill.grind.at("canceled", after=60).start("corn")).cancel()
        await rig.clock.advance(2 * HOUR)
        await mill.end("young")
        assert len(await mill.ids()) == 6
        await rig.client.set_limits(keys=1)
        await until(mill.ids, ["failed", "open", "young"])
        since = timestamp((await mill.grind.at("young").status()).ended.timestamp())
        history = [{"workflow": "grind", "since": since}]
        await health_with(rig.client, "store_filling", where=lambda document: document["history"] == history)
        await rig.clock.advance(2 * HOUR)
        await until(mill.ids, ["failed", "open"])
        assert await mill.ids(audit) == ["exempt"]


@in_event_loop
async def test_oldest_runs_go_first_whatever_their_task_and_former_retention(monkeypatch):
    monkeypatch.setattr(oldest, "FIRST_PAGE_RUNS", 2)
    ids = [f"{number:02}" for number in range(40)]
    async with quorate.aio.local() as client:
        for retention, part in (100 * HOUR, ids[:10]), (HOUR, ids[10:]):
            mill = Mill(retention=retention)
            async with mill.app.run(client, ttl=PATIENCE):
                await mill.Order.at("slow", timeout=PATIENCE).start(0)
                for id in part:
                    await mill.end(id, "x" * 20_000, mill.grind if int(id) % 3 else mill.sift)
        mill = Mill(min_retention=0)
        async with mill.app.run(client, ttl=PATIENCE):
            await end_order(mill, "slow")
            await client.set_limits(store_bytes=int((await client.status())["store"]["bytes"] * 0.8))
            await until(lambda: has_room(client))

            async def has_only_the_newest():
                kept = await mill.ids()
                return 15 < len(kept) < 30 and kept == [*ids, "slow"][-len(kept) :]

            await until(has_only_the_newest)


@in_event_loop
async def test_tasks_that_have_ended_since_the_last_count_cause_no_refusal(monkeypatch):
    monkeypatch.setattr(headroom, "OUTCOME_BYTES", 1 << 20)
    monkeypatch.setattr(headroom, "SAMPLE_SECONDS", 0.0)
    monkeypatch.setattr(headroom, "COUNT_PAUSE_FACTOR", 1e9)
    mill = Mill()
    async with run_app(mill.app, workers=1) as rig:
        await rig.client.set_limits(store_bytes=5 << 20)
        for number in range(20):
            await mill.end(str(number))
            await rig.settle()
        assert len(await mill.ids(status="completed")) == 20


@in_event_loop
async def test_history_that_may_be_erased_counts_as_room_for_outcomes(monkeypatch):
    async def start_tasks(count):
        for _ in range(count):
            await mill.sift.at(timeout=PATIENCE).start("corn")
            await rig.settle()

    monkeypatch.setattr(headroom, "OUTCOME_BYTES", 1 << 20)
    monkeypatch.setattr(headroom, "SAMPLE_SECONDS", 0.0)
    monkeypatch.setattr(headroom, "COUNT_PAUSE_FACTOR", 0.0)
    mill = Mill(min_retention=HOUR)
    async with run_app(mill.app, workers=1) as rig:
        await asyncio.gather(*(mill.end(str(number)) for number in range(20)))
        await mill.sift.queue.pause()
        await rig.client.set_limits(store_bytes=3 << 20)
        with pytest.raises(quorate.CallFailed, match="results of waiting tasks"):
            await start_tasks(8)
        await rig.clock.advance(2 * HOUR)
        await start_tasks(6)
        with pytest.raises(quorate.CallFailed, match="results of waiting tasks"):
            await start_tasks(12)


@pytest.mark.parametrize("limit", ["keys", "store_bytes", "client_bytes"])
@in_event_loop
async def test_store_takes_twenty_times_as_many_tasks_as_it_can_hold(limit, tmp_path):
    """Each wave waits for the erasure, so that no speed matters."""
    secret, grant, mill = tmp_path / "cluster", tmp_path / "workers", Mill(min_retention=0)
    quorate_secret("new", secret)
    quorate_secret("grant", "workers", "--secret", secret, "--write", ".quorate/app/clinic/", "-o", grant)
    capacity, wave, text = 50, 5, "x" * 4000
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(quorate.Node("a", listen="127.0.0.1:0", durability="memory", secret=secret))
        url = f"quorate://{node.address}"
        operator, client = [
            await stack.enter_async_context(quorate.aio.connect(url, secret=file, timeout=PATIENCE))
            for file in (secret, grant)
        ]
        await stack.enter_async_context(mill.app.run(client, ttl=PATIENCE))
        await mill.ids()  # waits for the rows that the app itself needs
        used = (await read_usage(client))[Limit[limit.upper()]].used
        await operator.set_limits(**{limit: used + capacity * (4 if limit == "keys" else len(text) + 600)})
        text = "corn" if limit == "keys" else text
        for part in range(10):
            await mill.grind.at(f"failed {part}").aenqueue("stone")
            await mill.Note.at(part, timeout=PATIENCE).write()
            for _ in range(2 * capacity // wave):
                await until(lambda: has_room(client))
                await mill.grind.aenqueue_many([(text,)] * wave)
                await until(lambda: mill.ids(mill.grind, status="running"), [])
            await until(lambda: has_room(client))
            await mill.sift.aenqueue_many([(text,)] * 2)
            await until(lambda: mill.ids(mill.sift, status="running"), [])
        assert len(await mill.ids(status="failed")) == 10
        assert await mill.ids(status="completed")
