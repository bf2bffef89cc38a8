"""Values that are sent in parts are not overtaken by the rest of their stream."""

from collections.abc import AsyncIterator

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate.testing import run_app

SIZES = [10, 70_000, 20, 200_000]

app = q.App("long")


@app.singleton
class Source(q.Component[None]):
    @q.stream
    async def values(self) -> AsyncIterator[bytes]:
        for size in SIZES:
            yield bytes(size)


@app.workflow(slots=1)
class Large(q.Workflow[int, bytes]):
    async def run(self, size: int) -> bytes:
        return bytes(size)


@in_event_loop
async def test_long_values_of_a_stream_arrive_in_order():
    async with run_app(app, workers=1):
        assert [len(value) async for value in Source.at(timeout=60).values()] == SIZES


@in_event_loop
async def test_long_result_of_a_workflow_reaches_another_process():
    async with run_app(app, workers=1):
        await Large.at("a", timeout=60).start(200_000)
        assert await Large.at("a").result(timeout=30) == bytes(200_000)
