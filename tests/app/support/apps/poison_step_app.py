"""An app with a step that ends its worker."""

import asyncio
import os
import time

import quorate.aio
import quorate.app as q

app = q.App("fragile")


@app.sharded(slots=4)
class Receiver(q.Component[str]):
    @q.call(idempotent=True, retry=q.Retry(attempts=1))
    async def exit(self) -> None:
        os._exit(9)


@app.workflow(slots=4)
class Risky(q.Workflow[tuple[str, str], None]):
    async def run(self, input: tuple[str, str]) -> None:
        effect, url = input
        if effect == "exit in a call":
            await Receiver.at("target").exit()
        while effect == "wait" and not await self.is_done(url):
            pass
        await self.act(effect, url)

    @q.step(retry=q.Retry(attempts=1))
    async def is_done(self, url: str) -> bool:
        await asyncio.sleep(0.2)  # so that it is running whenever its worker dies
        async with quorate.aio.connect(url) as client:
            return await client.get("done") is not None

    @q.step(retry=q.Retry(attempts=1))
    async def act(self, effect: str, url: str) -> None:
        if effect == "exit":
            os._exit(9)
        with quorate.connect(url) as client:  # blocks the loop until the worker has lost its session
            while effect == "block" and client.get(f".quorate/app/fragile/live/workers/{app.running.name}"):
                time.sleep(0.05)
        if effect == "block":
            await asyncio.Event().wait()  # PostgreSQL accepts a commit until the next owner has fenced the slot
