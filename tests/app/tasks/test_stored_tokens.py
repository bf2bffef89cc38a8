"""Where the open step of a task is stored: in the head of its run from format 7 on, and otherwise in a row."""

import asyncio
import contextlib

import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import Shell
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.stored_rows import database, on_every_store, rows, store
from app.tasks.test_queues import Shop, results
from quorate.app.core.records.head import decode_head
from quorate.app.workflows.journal import stored
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.journal.records import Journal
from quorate.app.workflows.operations.control import export_journal
from quorate.testing import run_app

__all__ = ["database", "store"]

STEP = "work#1"


@contextlib.asynccontextmanager
async def owner_beside_executor(shop, cluster, **options):
    """Run two workers. Yield the one that executes nothing, and an id of a run that it owns."""
    async with (
        shop.app.run(cluster, queues=["default"], ttl=PATIENCE, **options) as owner,
        shop.app.run(cluster, queues=["jobs"], ttl=PATIENCE, stop_seconds=0, **options) as executor,
    ):
        await until(lambda: sum(slot_id[0] == "work" for slot_id in executor.host.owned), 2)
        await until(lambda: all(indexer.written for indexer in owner.host.storage.indexers.values()))
        yield (
            owner,
            next(id for id in map(str, range(99)) if ("work", shop.work.at(id).run.slot) not in executor.host.owned),
        )


async def rows_of(worker, id):
    return [row for row in await rows(worker) if (row.component, row.key) == ("work", id.encode())]


async def places_of_step(worker, id):
    """Return "head" and "item" for each copy of the step's entry."""
    places = []
    for row in await rows_of(worker, id):
        texts = map(bytes, decode_head(row.value).journal) if row.kind == "head" else [row.name]
        places += [row.kind for text in texts if STEP.encode() in text]
    return sorted(places)


async def read_step(run):
    return Journal.from_json(await export_journal(run)).entries[STEP]


@on_every_store
@pytest.mark.parametrize("name", ["x" * 200, "flaky"], ids=["first attempt", "retry"])
@in_event_loop
async def test_task_that_another_worker_has_completed_keeps_three_rows(name, url, store):
    shop = Shop(retry=q.Retry(pause=0.01))
    async with owner_beside_executor(shop, url, store=store) as (owner, id):
        assert await shop.work.at(id, timeout=PATIENCE).execute(name) == name
        assert sorted(row.kind for row in await rows_of(owner, id)) == ["head", "index", "reminder"]
        assert await places_of_step(owner, id) == ["head"]


@pytest.mark.parametrize(("padding", "place"), [(0, "head"), (5000, "item")], ids=["short input", "long input"])
@in_event_loop
async def test_outcome_replaces_the_token(padding, place):
    shop, name = Shop(), "long" + "x" * padding
    async with quorate.aio.local() as client, owner_beside_executor(shop, client) as (owner, id):
        run = await shop.work.at(id, timeout=PATIENCE).start(name)
        await until(lambda: shop.begun, [name])
        assert ((await read_step(run)).runner.worker, await places_of_step(owner, id)) == (
            shop.places[name].name,
            [place],
        )
        shop.release.set()
        assert await results([run]) == [name]
        assert ((await read_step(run)).runner, await places_of_step(owner, id)) == (None, [place])


@in_event_loop
async def test_token_that_an_old_worker_has_stored_stays_in_its_row_and_serves_the_next_owner(monkeypatch):
    monkeypatch.setattr(stored, "pack_entry", lambda *_: bytes(1 << 20))  # so that no open entry fits into the head
    shop = Shop()
    async with run_app(shop.app, workers=3) as rig:
        run = await shop.start_elsewhere(rig)
        executor = shop.places[run.id]
        assert await places_of_step(executor, run.id) == ["item"]
        monkeypatch.undo()
        await rig.kill(rig.worker_of(run))
        shop.release.set()
        assert (await results([run]), shop.begun.count(run.id)) == ([run.id], 1)
        assert ((await read_step(run)).position, await places_of_step(executor, run.id)) == (1, ["item"])


@in_event_loop
async def test_entry_that_is_written_beside_a_transaction_overrides_the_one_in_the_head():
    shop = Shop()
    async with quorate.aio.local() as client, owner_beside_executor(shop, client) as (owner, id):
        run = await shop.work.at(id, timeout=PATIENCE).start("long")
        await until(lambda: shop.begun, ["long"])
        (driver,), may_commit = owner.engine.busy, asyncio.Event()
        stored, entry = driver.stored, await read_step(run)
        transaction = asyncio.ensure_future(driver._with_exclusive_access(may_commit.wait))
        await until(lambda: stored.state.key.transaction is not None)
        entry.prevented = 1
        await stored.submit(RunCommit(entries=[(STEP, entry, False)])).wait()
        may_commit.set()
        await transaction
        assert await places_of_step(owner, id) == ["head", "item"]
        assert await stored.entry(STEP) == (await (await stored.reader()).read())[STEP] == await read_step(run) == entry
        await stored.submit(RunCommit(replaced=((STEP, None),))).wait()  # as a repair does
        assert await places_of_step(owner, id) == []
        shop.release.set()
        assert await results([run]) == ["long"]


@in_event_loop
async def test_open_step_in_the_head_survives_an_export_and_an_import(url, tmp_path):
    shop, archive = Shop(retry=q.Retry(pause=3600, pause_max=3600)), str(tmp_path / "archive")

    async def read_stage():
        return (await run.status()).stage

    async with shop.app.run(url, ttl=PATIENCE) as worker:
        (run,) = await shop.start("flaky")
        await until(read_stage, "retrying")
        await until(lambda: places_of_step(worker, "flaky"), ["head"])
        entry = await read_step(run)
    await asyncio.to_thread(Shell(url).run, "export shop", archive)
    await asyncio.to_thread(Shell(f"{url}-new").run, "import shop", archive)
    assert "try again" in (await asyncio.to_thread(Shell(url).run, "runs show shop work flaky")).output
    async with shop.app.run(f"{url}-new"):
        assert await read_step(shop.work.at("flaky", timeout=PATIENCE).run) == entry
