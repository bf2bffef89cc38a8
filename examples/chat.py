"""A chat whose readers miss no line, also when its room moves to another worker: `quorate up -- python chat.py`."""

import asyncio
import sys
from collections.abc import AsyncIterator

import quorate
import quorate.app as q

app = q.App("chat")


@app.sharded(slots=16)
class Room(q.Component[str]):
    def __init__(self) -> None:
        self.lines = self.state.map("lines", str)
        self.news = q.Feed[tuple[int, str]](limit=1000)

    @q.call(idempotent=True)
    async def say(self, text: str) -> None:
        number = await self.state.get(int, default=0) + 1
        await self.state.put(number)
        await self.lines.put(f"{number:012}", text)
        self.news.publish((number, text))

    @q.stream
    async def follow(self, after: int) -> AsyncIterator[tuple[int, str]]:
        news = self.news.subscribe()  # first, so that no line falls between the two
        async for name, text in self.lines.items():
            if int(name) > after:
                yield (after := int(name)), text
        async for number, text in news:
            if number > after:  # a line may be in both
                yield number, text


async def read(room: str) -> AsyncIterator[str]:
    last = 0
    while True:
        try:
            async for number, text in Room.at(room, timeout=60).follow(last):
                last = number
                yield text
        except quorate.Indeterminate:  # the room has moved, or is quiet
            continue
        except (quorate.NotHappened, quorate.CallFailed) as error:  # in an outage, it has no owner or cannot read
            print(f"reconnecting: {error}", file=sys.stderr)
        await asyncio.sleep(1)


async def main() -> None:
    async with app.run():
        await Room.at("lobby").say("hello")
        async for text in read("lobby"):
            print(text)
            break


if __name__ == "__main__":
    asyncio.run(main())
