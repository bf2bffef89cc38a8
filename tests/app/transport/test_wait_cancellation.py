"""A cancellation is never lost, even if a result arrives at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import quorate.app as q
from app.support.fault_rig import until
from app.support.scenario import play
from quorate.app.transport.waiting import wait_for


@pytest.mark.parametrize("steps", range(6))
def test_wait_is_cancelled_although_its_result_arrives(steps: int) -> None:
    async def main() -> None:
        event = asyncio.Event()
        waiting = asyncio.ensure_future(wait_for(event.wait(), 60.0))
        await asyncio.sleep(0.01)  # it waits now
        event.set()
        for _ in range(steps):
            await asyncio.sleep(0)
        if waiting.cancel():
            await asyncio.wait([waiting])
            assert waiting.cancelled()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_wait_ends_in_time_and_raises_the_original_error() -> None:
    ended: list[str] = []

    async def sleep() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append("sleep")

    async def fail() -> None:
        raise LookupError("nothing")

    async def main() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await wait_for(sleep(), 0.01)
        assert ended == ["sleep"]
        with pytest.raises(LookupError):
            await wait_for(fail(), 60.0)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_listener_that_is_cancelled_while_a_value_arrives_leaves_the_stream() -> None:
    app = q.App("chat")

    @app.sharded(slots=4, state="memory")
    class Room(q.Component[str]):
        def __init__(self) -> None:
            self.present: dict[str, asyncio.Queue[str]] = {}

        @q.call
        async def say(self, text: str) -> int:
            for queue in self.present.values():
                queue.put_nowait(text)
            return len(self.present)

        @q.stream
        async def join(self, name: str) -> AsyncIterator[str]:
            queue = self.present[name] = asyncio.Queue()
            try:
                while True:
                    yield await queue.get()
            finally:
                del self.present[name]

    async def listen() -> None:
        async for _ in Room.at("lobby", timeout=60.0).join("anna"):
            pass

    async def scenario() -> None:
        room = Room.at("lobby")
        for _ in range(5):
            listener = asyncio.ensure_future(listen())
            while not await room.say("hello"):
                await asyncio.sleep(0)
            await room.say("and goodbye")
            listener.cancel()
            await until(lambda: room.say("still there?"), 0)
            await asyncio.wait([listener])
            assert listener.cancelled()

    play(app, scenario)
