"""A backlog on its way from one store to another."""

import asyncio

from app.admin.conftest import Shell, database, on_every_store, store
from app.support.event_loop import in_event_loop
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
