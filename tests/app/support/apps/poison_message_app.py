"""An app with a message that ends its worker."""

import asyncio
import os
import time

import quorate
import quorate.app as q

app = q.App("fragile")


@app.sharded(slots=4)
class Account(q.Component[str]):
    @q.call(idempotent=True)
    async def post(self, effect: str, url: str) -> None:
        await self.send(Account.at("target").poison, effect, url)
        await self.send(Account.at("target").add)

    @q.call(idempotent=True, retry=q.Retry(attempts=1, keep_order=False))
    async def poison(self, effect: str, url: str) -> None:
        if effect == "exit":
            os._exit(9)
        with quorate.connect(url) as client:  # blocks the loop until the worker has lost its session
            while client.get(f".quorate/app/fragile/live/workers/{app.running.name}") is not None:
                time.sleep(0.05)
        await asyncio.Event().wait()  # PostgreSQL accepts a commit until the next owner has fenced the slot

    @q.call(idempotent=True)
    async def add(self) -> None:
        await self.state.put(await self.total() + 1)

    @q.read
    async def total(self) -> int:
        return await self.state.get(int, default=0)
