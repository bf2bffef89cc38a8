"""``run_app(store=...)`` has the limits of PostgreSQL, and leaves nothing behind."""

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import QuorateError
from quorate.testing import run_app

app = q.App("imports")


@app.sharded(slots=4)
class Stock(q.Component[str]):
    @q.call(idempotent=True)
    async def fill(self, count: int) -> None:
        for number in range(count):
            await self.state.map("items", int).put(str(number), number)

    @q.read
    async def count(self) -> int:
        return len([name async for name, _ in self.state.map("items", int).items()])


@in_event_loop
async def test_each_run_has_the_limits_of_its_store_and_empty_state(postgres):
    async with run_app(app):
        with pytest.raises(QuorateError, match="this store takes 126"):
            await Stock.at("a").fill(152)
    schemas = "SELECT count(*) FROM pg_namespace"
    before = postgres.sql(schemas)
    for url in postgres.url, postgres.store_url("production"):
        async with run_app(app, store=url, workers=2) as rig:
            assert await Stock.at("a").count() == 0
            await Stock.at("a").fill(152)
            await rig.kill(rig.worker_of(Stock.at("a")))
            assert await Stock.at("a").count() == 152
        assert postgres.sql(schemas) == before
