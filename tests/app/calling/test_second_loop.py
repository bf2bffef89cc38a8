"""Requests work from the event loop of another thread, where Django runs its async views."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate.app.core.records.wire import CREDITS

app = q.App("loops")
queue, schedules, limit = app.queue("mail"), app.schedules(), app.limit("limit", rate=q.Rate(100))
open_streams = set()


@app.sharded(slots=1)
class Source(q.Component[str]):
    @q.stream
    async def numbers(self, count: int) -> AsyncIterator[int]:
        open_streams.add(self.key)
        try:
            for number in range(count):
                yield number
            if self.key == "failing":
                raise ValueError("no more")
            if self.key == "endless":
                await asyncio.Future()
        finally:
            open_streams.remove(self.key)

    async def health(self) -> None:
        raise ValueError(threading.current_thread().name)


@app.task(queue=queue)
async def double(number: int) -> int:
    return 2 * number


@app.on("news")
async def hear(text: str) -> None: ...


def numbers(key, count):
    return Source.at(key, timeout=PATIENCE).numbers(count)


async def read_all(worker):
    assert [number async for number in numbers("finite", 3 * CREDITS)] == list(range(3 * CREDITS))


async def meet_error(worker):
    values = numbers("failing", 1)
    assert await anext(values) == 0
    with pytest.raises(quorate.CallFailed, match="no more"):
        await anext(values)


async def close_early(worker):
    async with contextlib.aclosing(numbers("endless", 1)) as values:
        assert await anext(values) == 0


async def abandon(worker):
    assert await anext(numbers("endless", 1)) == 0


async def cancel(worker):
    values = numbers("endless", 1)
    await anext(values)
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(anext(values), 0.01)


async def broadcast(worker):
    assert await worker.broadcast("news", "hello") == 1


async def check_health(worker):
    await close_early(worker)
    assert threading.main_thread().name in str(await worker.health())


async def pause_queue(worker):
    await queue.pause()
    assert (await queue.status()).is_paused
    await queue.resume()


async def use_tasks(worker):
    id = await double.at(timeout=PATIENCE).aenqueue(2)
    assert await double.at(id, timeout=PATIENCE).result(timeout=PATIENCE) == 4
    assert [run.id async for run in app.runs(double)] == [id]
    assert [key async for key in app.keys(Source)] == []
    assert await double.execute(3) == 6
    await schedules.set("leap", q.Cron("0 0 29 2 *"), double, 1)
    await limit.pause(0)


@pytest.mark.parametrize(
    "use", [read_all, meet_error, close_early, abandon, cancel, broadcast, check_health, pause_queue, use_tasks]
)
@in_event_loop
async def test_request_from_a_second_loop(use):
    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE) as worker:
        asyncio.get_running_loop().set_debug(True)  # both loops then raise if another thread uses them
        await asyncio.to_thread(asyncio.run, asyncio.wait_for(use(worker), PATIENCE), debug=True)
        await until(lambda: not open_streams)


@in_event_loop
async def test_stream_in_a_second_loop_ends_with_the_app():
    async def read():
        async for _ in numbers("endless", 1):
            has_begun.set()

    has_begun = threading.Event()
    async with quorate.aio.local() as client, app.run(client, ttl=PATIENCE):
        reader = asyncio.ensure_future(asyncio.to_thread(asyncio.run, read()))
        await until(has_begun.is_set)
    with pytest.raises((quorate.ConnectionLost, quorate.ConfigError)):
        await reader
