"""Tasks that a caller has stored in the cluster, because the app's rows are in a table that it cannot reach."""

import asyncio
import contextlib
import uuid

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.tasks.test_enqueue import count_rows, names
from app.tasks.test_queues import Shop
from quorate import Moved
from quorate.app.tasks.intake import mover
from quorate.app.tasks.intake.staging import StagedStore
from quorate.testing import run_app


@pytest.fixture
def is_moving(monkeypatch):
    """Holds back the movers' own rounds until it is set."""
    event, run = asyncio.Event(), mover.StagingMover._run

    async def run_later(self):
        await event.wait()
        return await run(self)

    monkeypatch.setattr(mover.StagingMover, "_run", run_later)
    return event


@pytest.mark.parametrize("is_alone", [False, True])
@in_event_loop
async def test_tasks_from_before_the_first_worker_are_moved_the_urgent_first(postgres, is_alone, monkeypatch):
    monkeypatch.setattr(mover, "BATCH_ROWS", 8)
    shop, url = Shop(), postgres.store_url(f"staged_{uuid.uuid4().hex}")
    async with quorate.aio.connect(url) if is_alone else quorate.aio.local() as client:
        async with shop.app.connect(client):
            await shop.work.aenqueue_many((name,) for name in names(40))
            await shop.work.at(after=0.01).aenqueue("delayed")
            await shop.work.at(priority=1).aenqueue("urgent")
        async with shop.app.run(client, store=url):
            await until(lambda: sorted(shop.begun), ["delayed", *names(40), "urgent"])
            assert shop.begun[0] == "urgent"
            await until(lambda: count_rows(client), 0)
            for options in {}, {"after": 0.01}:  # an idle mover hears of both
                id = await asyncio.to_thread(shop.work.at(**options).enqueue, "later")
                await until(lambda: shop.begun.count("later"), 1 + len(options))
                assert await shop.work.at(id).result(timeout=PATIENCE) == "later"


@in_event_loop
async def test_staged_task_is_found_counted_and_canceled(postgres, is_moving):
    shop = Shop()
    async with run_app(shop.app, store=postgres.url) as rig:
        unwanted, wanted = (shop.work.at(shop.work.at(name).enqueue(name)) for name in ("unwanted", "wanted"))
        assert ((await wanted.status()).status, await count_rows(rig.client)) == ("running", 2)
        assert (await rig.running.tasks.store.count(0.0))["work"].by_state == {"waiting": 2}
        assert {run.id async for run in shop.app.runs(shop.work, status="running")} == {"unwanted", "wanted"}
        with pytest.raises(quorate.InvalidArgument, match="another input"):
            await wanted.start("other")
        await shop.queue.pause()
        await unwanted.cancel()
        await shop.queue.resume()
        assert await wanted.result(timeout=PATIENCE) == "wanted"
        assert ((await unwanted.status()).status, shop.begun, await count_rows(rig.client)) == (
            "canceled",
            ["wanted"],
            0,
        )


@in_event_loop
async def test_other_arguments_under_a_taken_id_are_kept_as_a_failed_run(postgres):
    shop = Shop()
    async with run_app(shop.app, store=postgres.url) as rig:
        for name in "a", "a", "other":
            shop.work.at("id").enqueue(name)
            await rig.settle()
        [failed] = [run async for run in shop.app.runs(shop.work, status="failed")]
        assert (shop.begun, "enqueued again with other arguments" in failed.reason) == (["a"], True)
        await shop.work.at(failed.id).resume(from_step=1)
        assert await shop.work.at(failed.id).result(timeout=PATIENCE) == "other"


@pytest.mark.parametrize("moment", ["before the insertion", "before the deletion"])
@in_event_loop
async def test_task_without_retention_runs_once_although_its_mover_pauses(postgres, is_moving, moment, monkeypatch):
    shop, paused, may_go_on = Shop(retention=0), asyncio.Event(), asyncio.Event()
    async with run_app(shop.app, store=postgres.url) as rig:
        store, id = rig.running.tasks.store, shop.work.enqueue("once")

        class Pausing:
            """A driver whose insertions or deletions wait."""

            def __init__(self, driver):
                self.driver = driver

            def __getattr__(self, name):
                return getattr(self.driver, name)

            async def pause_if(self, condition):
                if condition:
                    paused.set()
                    await may_go_on.wait()

            async def insert(self, rows, **options):
                await self.pause_if(moment == "before the insertion")
                return await self.driver.insert(rows, **options)

            async def exchange(self, changes):
                await self.pause_if(changes[0].new is None)
                return await self.driver.exchange(changes)

        former = StagedStore(Pausing(store.table), Pausing(store.staging))
        moving = asyncio.create_task(former.take_and_move(await store.staging.get([("work", id)])))
        await paused.wait()
        if moment == "before the deletion":
            with monkeypatch.context() as patch:
                patch.setattr(mover.StagingMover, "catch_up", lambda _: asyncio.sleep(0))
                await rig.clock.advance(10)
            assert (await store.table.get([("work", id)]))[0].row.state == "completed", "it is not erased"
        await rig.clock.advance(3600)
        with pytest.raises(q.NoSuchRun):
            await shop.work.at(id).status()
        may_go_on.set()
        with pytest.raises(Moved) if moment == "before the insertion" else contextlib.nullcontext():
            await moving
        await rig.settle()
        assert shop.begun == ["once"]


@in_event_loop
async def test_rows_of_a_mover_that_has_failed_are_taken_over(postgres, monkeypatch):
    monkeypatch.setattr(mover, "BACKUP_SECONDS", 0.01)
    monkeypatch.setattr(mover, "RETRY_SECONDS", 0.01)
    shop, errors, move = Shop(), [quorate.RequestTimeout("no answer")], StagedStore.move

    async def fail_once(store, taken, fence):
        if taken and errors:
            raise errors.pop()
        return await move(store, taken, fence)

    monkeypatch.setattr(StagedStore, "move", fail_once)
    async with run_app(shop.app, store=postgres.url, workers=2):
        shop.work.enqueue("a")
        await until(lambda: (shop.begun, errors), (["a"], []))
