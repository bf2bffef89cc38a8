"""A backlog on its way from one store to another."""

import asyncio

import pytest

import quorate.aio
from app.admin.conftest import Shell, database, on_every_store, store
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_queues import Shop, results

__all__ = ["database", "store"]


@on_every_store
@in_event_loop
async def test_backlog_keeps_its_order_through_an_export_and_an_import(url, store, tmp_path):
    shop, archive = Shop(), str(tmp_path / "archive")
    async with shop.app.run(url, store=store):
        await shop.queue.pause()
        await shop.start("b", "c")
        await shop.start("a", priority=1)
        await shop.start("tomorrow", after=86400)
    await asyncio.to_thread(Shell(url).run, "export shop", archive, f"--store={store}")
    await asyncio.to_thread(Shell(f"{url}-new").run, "import shop", archive)
    async with shop.app.run(f"{url}-new"):
        assert await results(map(shop.work.at, "abc")) == shop.begun
        assert (await shop.queue.status()).delayed == 1


async def leave_enqueued_tasks(shop, url, store):
    """Let the app run once, and then enqueue three tasks that no worker sees."""
    async with shop.app.run(url, store=store):
        await shop.work.at(await shop.work.aenqueue("earlier")).result(missing="wait")
    async with shop.app.connect(url):
        await shop.work.aenqueue_many([("a",), ("b",)])
        await shop.other.aenqueue("other")


@on_every_store
@pytest.mark.parametrize("command", ["import", "migrate"])
@in_event_loop
async def test_enqueued_tasks_are_copied_once_and_join_those_of_the_target(command, url, store, tmp_path):
    shop, archive, target = Shop(), str(tmp_path / "archive"), f"{url}-new"
    await leave_enqueued_tasks(shop, url, store)
    async with shop.app.connect(target):
        await shop.work.aenqueue("already there")
    await asyncio.to_thread(Shell(url).run, "export shop", archive, f"--store={store}")
    for _ in range(2):
        if command == "import":
            await asyncio.to_thread(Shell(target).run, "import shop", archive)
        else:
            options = f"--store={store}", f"--to-url={target}", "--to-store=cluster"
            await asyncio.to_thread(Shell(url).run, "migrate shop", *options)
    async with shop.app.run(target):
        await until(lambda: sorted(shop.begun), ["a", "already there", "b", "earlier", "other"])


@in_event_loop
async def test_remove_counts_and_deletes_enqueued_tasks(url):
    shop = Shop()
    await leave_enqueued_tasks(shop, url, "cluster")
    async with quorate.aio.connect(url) as client:
        assert "1 task" in (await asyncio.to_thread(Shell(url).run, "remove shop other --yes")).output
        assert await client.count(prefix=".quorate/app/shop/task-ids/other/") == 0
        assert await client.count(prefix=".quorate/app/shop/task-ids/work/") >= 2
        await asyncio.to_thread(Shell(url).run, "remove shop --yes")
        assert await client.count() == 0
        async with shop.app.connect(client):
            await shop.work.aenqueue("before any worker")
        await asyncio.to_thread(Shell(url).run, "remove shop --yes")
        assert await client.count() == 0
