"""An awaitable that a user's check or callback returns is awaited or refused, but never ignored."""

import asyncio
import functools

import pytest

import quorate
import quorate.aio
from app.support.event_loop import in_event_loop
from node.clusters import until
from quorate.compat.uhashring import HashRing
from quorate.services import CallCheck

PATIENCE = 30.0


async def answer(box):
    await asyncio.sleep(0)
    return box[0]


async def forgets_to_await(box):
    return answer(box)


def yields(box):
    yield box[0]


class Query:
    """Is awaitable without being a coroutine, as the queries of some database clients are."""

    def __init__(self, box):
        self.box = box

    def __await__(self):
        return answer(self.box).__await__()


class Probe(Query):
    async def __call__(self):
        return await self


SHAPES = {
    "lambda": lambda box: lambda: answer(box),
    "callable object": Probe,
    "awaitable object": lambda box: lambda: Query(box),
    "nested": lambda box: lambda: forgets_to_await(box),
}


@pytest.mark.parametrize("shape", [*SHAPES.values(), lambda box: functools.partial(forgets_to_await, box)])
@in_event_loop
async def test_asyncio_awaits_the_result_of_a_check(shape):
    box = [True]
    check = CallCheck(shape(box), interval=0.01, timeout=PATIENCE)
    async with quorate.aio.local() as client, client.services.register("api", "127.0.0.1", 1, check=check) as service:
        while service.instance.status != "passing":
            await asyncio.sleep(0.005)
        box[0] = False
        while service.instance.status != "failing":
            await asyncio.sleep(0.005)
        assert service.instance.reason == "the check returned False"


@pytest.mark.parametrize("shape", [*SHAPES.values(), lambda box: lambda: yields(box)])
def test_check_that_threads_cannot_finish_fails(shape):
    check = CallCheck(shape([True]), timeout=PATIENCE)
    with quorate.local() as client, client.services.register("api", "127.0.0.1", 1, check=check) as service:
        monitor = service._registrar._monitors[0]
        assert until(lambda: monitor.reason.startswith("TypeError"), PATIENCE)
        assert "use quorate.aio" in monitor.reason or "has not run" in monitor.reason
        assert client.services.discover("api") == []


def test_callback_that_threads_could_never_finish_is_refused():
    with quorate.local() as client, client.session(10) as session:
        with pytest.raises(quorate.InvalidArgument, match="cannot await"):
            session.on_lost(Probe([True]))
        assert session.alive


@pytest.mark.parametrize("shape", [shape for shape in SHAPES.values() if shape is not Probe])
def test_callback_that_threads_cannot_finish_is_logged(shape, caplog):
    with quorate.local() as client, client.session(10) as session:
        session.on_lost(shape([True]))
        session.limit(0)
        assert until(lambda: "nobody awaits the result" in caplog.text, PATIENCE)


@in_event_loop
async def test_asyncio_finishes_a_callback_or_logs_it(caplog):
    changed = asyncio.Event()

    async def on_change(old, new):
        return set_later()

    async def set_later():
        changed.set()

    async with quorate.aio.local() as client, client.mapping("settings/") as settings:
        settings.on_change(lambda old, new: yields([new]))
        settings.on_change(on_change)
        await client.put("settings/limit", b"1")
        await changed.wait()
    assert "yields() yields values, so its code has not run" in caplog.text


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("option", ["hash_fn", "weight_fn"])
def test_ring_refuses_awaitable_numbers(option):
    with pytest.raises(TypeError):
        HashRing(["a", "b"], **{option: lambda *_, **__: Query([1])})
