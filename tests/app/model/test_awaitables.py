"""An awaitable that the code of an app returns is awaited or refused, but never ignored."""

import gc

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, QuorateError
from quorate.testing import run_app


def create_app(log):
    app = q.App("forgetful")

    async def note(text):
        log.append(text)

    @app.sharded(slots=1)
    class Key(q.Component[str]):
        @q.call
        async def start(self) -> None:
            await self.remind("reminder", after=1)
            self.every(2, lambda: note("timer"))

        @q.cast
        async def tell(self) -> None:
            return note("cast")

        async def on_reminder(self, name):
            return note(name)

        async def health(self):
            return note("health")

    @app.every(3)
    async def job():
        return note("job")

    @app.on("news")
    async def listen(text: str) -> None:
        return note(text)

    return app, Key


@pytest.mark.parametrize("has_middleware", [False, True])
@in_event_loop
async def test_code_runs_although_an_await_is_missing(has_middleware):
    app, key = create_app(log := [])
    if has_middleware:

        @app.middleware
        async def forgets_to_await(call, proceed):
            return proceed()

    async with run_app(app) as rig:
        await key.at("a").start()
        await key.at("a").tell()
        await app.broadcast("news", "broadcast")
        await rig.clock.advance(3)
        await rig.running.health()
    assert set(log) == {"reminder", "timer", "cast", "job", "broadcast", "health"}


@in_event_loop
async def test_async_init_is_refused():
    app = q.App("init")

    @app.sharded(slots=1)
    class Key(q.Component[str]):
        async def __init__(self):
            self.count = 0

        @q.call
        async def touch(self) -> None: ...

    async with run_app(app):
        with pytest.raises(CallFailed, match="move the code to on_activate"):
            await Key.at("a").touch()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@in_event_loop
async def test_awaitable_result_of_a_call_a_codec_or_a_lifespan_is_refused():
    app = q.App("refusing")

    async def convert(value):
        return value

    class Money: ...

    app.codec(Money, encode=convert, decode=convert)

    @app.sharded(slots=1)
    class Key(q.Component[str]):
        @q.call
        async def count(self) -> None:
            return convert(1)

        @q.call
        async def pay(self, money: Money) -> None: ...

    async with run_app(app):
        for call in Key.at("a").count(), Key.at("a").pay(Money()):
            with pytest.raises(QuorateError, match="coroutine"):
                await call
    app.lifespan(lambda: convert({}))
    with pytest.raises(CallFailed, match="coroutine"):
        async with run_app(app):
            pass
    gc.collect()
