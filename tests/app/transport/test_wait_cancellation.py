"""A cancellation is never lost, even if a result arrives at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import quorate.app as q
from app.support.fault_rig import until
from app.support.scenario import play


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
