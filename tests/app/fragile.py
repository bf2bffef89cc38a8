"""An app with a message that ends its worker."""

import os
import time

import quorate.app as q

app = q.App("fragile")


@app.sharded(slots=4)
class Account(q.Component[str]):
    @q.call(idempotent=True)
    async def post(self, effect: str) -> None:
        await self.send(Account.at("target").poison, effect)
        await self.send(Account.at("target").add)

    @q.call(idempotent=True, retry=q.Retry(attempts=1))
    async def poison(self, effect: str) -> None:
        if effect == "exit":
            os._exit(9)
        while app.running.host.is_alive():
            time.sleep(0.05)

    @q.call(idempotent=True)
    async def add(self) -> None:
        await self.state.put(await self.total() + 1)

    @q.read
    async def total(self) -> int:
        return await self.state.get(int, default=0)
