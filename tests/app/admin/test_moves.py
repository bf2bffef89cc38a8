"""After a move to another cluster, the old one refuses work, and what it has acknowledged runs in the new one."""

import asyncio

import pytest

import quorate.app as q
from app.admin.conftest import Shell
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
from quorate import ConfigError, Unreachable, aio
from quorate.app.admin import transfer
from quorate.app.admin.stopped import StoppedApp

WAYS = pytest.mark.parametrize("store", ["cluster", "postgres"], indirect=True)
"""State in the cluster is copied, and a database is handed over."""


async def run(url, *words, **options):
    return " ".join((await asyncio.to_thread(Shell(url).run, *words, **options)).output.split())


async def stopped_shop(url, store):
    shop = Shop()
    async with shop.app.run(url, store=store):
        pass
    return shop


@WAYS
@in_event_loop
async def test_each_task_is_moved_or_refused(url, store):
    shop, new, acknowledged = await stopped_shop(url, store), f"{url}-new", []

    async def enqueue_until_refused():
        while True:
            await shop.work.aenqueue(name := f"task {len(acknowledged)}")
            acknowledged.append(name)
            await asyncio.sleep(0.01)

    async with shop.app.connect(url) as old:
        enqueuing = asyncio.ensure_future(enqueue_until_refused())
        await until(lambda: bool(acknowledged))
        await run(url, "migrate shop", f"--store={store}", f"--to-url={new}")
        with pytest.raises(ConfigError, match=r"the app shop was migrated to .*-new: use that URL"):
            await enqueuing
        assert await old.client.count(prefix="incoming/") == 0
    with pytest.raises(ConfigError, match="was migrated to"):
        await shop.app.run(url, store=store).__aenter__()
    for words in (["--slots=work=2"], [f"--to-url={url}-third"]):
        assert "was migrated to" in await run(url, "migrate shop", f"--store={store}", *words, code=2)
    async with shop.app.run(new, store=store):
        await until(lambda: sorted(shop.begun), sorted(acknowledged))


@WAYS
@in_event_loop
async def test_app_moves_back_and_keeps_its_pauses(url, store):
    shop, new = await stopped_shop(url, store), f"{url}-new"
    async with shop.app.connect(url):
        await shop.work.aenqueue("first")
        await shop.queue.pause()
    await run(url, "migrate shop", f"--store={store}", f"--to-url={new}")
    async with shop.app.run(new, store=store) as worker:
        assert worker.watcher.table.pauses
        await shop.queue.resume()
        await until(lambda: shop.begun, ["first"])
    await run(new, "migrate shop", f"--store={store}", f"--to-url={url}", "--replace")
    async with shop.app.run(url, store=store):
        await shop.work.aenqueue("second")
        await until(lambda: shop.begun, ["first", "second"])


@WAYS
@pytest.mark.parametrize("is_repeated", [True, False])
@in_event_loop
async def test_interrupted_move_is_repeated_or_abandoned(url, store, is_repeated, monkeypatch):
    shop, new = await stopped_shop(url, store), f"{url}-new"
    async with shop.app.connect(url):
        await shop.work.aenqueue("waiting")

    async def fail(*_):
        raise Unreachable("the new cluster is down")

    words = "migrate shop", f"--store={store}", f"--to-url={new}"
    with monkeypatch.context() as patch:
        patch.setattr(transfer, "_move_queues", fail)
        await run(url, *words, code=1)
    await run(url, *(words if is_repeated else ("adopt shop", f"--store={store}", "--leave-enqueued")))
    async with shop.app.run(new if is_repeated else url, store=store):
        await until(lambda: shop.begun, ["waiting"])


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@in_event_loop
async def test_adopt_leaves_no_tasks_behind_unless_told_to(url, store):
    shop, new = await stopped_shop(url, store), f"{url}-new"
    async with shop.app.connect(url):
        await shop.work.aenqueue("waiting")
    assert "migrate shop --to-url" in await run(new, "adopt shop", f"--store={store}", code=1)
    await run(new, "adopt shop", f"--store={store}", "--leave-enqueued")
    await run(url, "migrate shop", f"--store={store}", f"--to-url={new}")  # the old cluster was not lost after all
    async with shop.app.run(new, store=store):
        await until(lambda: shop.begun, ["waiting"])


@pytest.mark.parametrize("way", ["migrate", "export"])
@in_event_loop
async def test_epochs_keep_growing_in_an_older_cluster(way, url, tmp_path):
    app, epochs = q.App("bank"), []

    @app.sharded(slots=1, state="own")
    class Ledger(q.Component[str]):
        @q.read
        async def fence(self) -> int:
            return self.epoch

    async def note_epoch(url):
        async with app.run(url):
            epochs.append(await Ledger.at("anna").fence())

    async def move(source, target):
        if way == "migrate":
            await run(source, "migrate bank", f"--to-url={target}")
        else:
            await run(source, "export bank", str(tmp_path / "file"), "--replace")
            await run(target, "import bank", str(tmp_path / "file"))

    async with aio.Node("a", listen="127.0.0.1:0", durability="memory") as node:  # younger, so its revisions are higher
        await note_epoch(young := f"quorate://{node.address}")
        await move(young, url)
    await note_epoch(url)
    async with aio.connect(url) as client:  # as if the revisions had jumped since, which puts epochs ahead of the clock
        stopped = await StoppedApp.read(client, "bank")
        await stopped.update(epoch_offset=stopped.record.epoch_offset + 10**12)
    await note_epoch(url)
    await move(url, f"{url}-next")
    await note_epoch(f"{url}-next")
    assert epochs == sorted(set(epochs))
