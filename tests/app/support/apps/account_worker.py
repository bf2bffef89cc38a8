"""A worker with accounts: ``python account_worker.py URL NAME TTL``."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import quorate.app as q

app = q.App("teller")


@app.sharded(slots=8)
class Account(q.Component[str]):
    @q.call(idempotent=True)
    async def credit(self, cents: int) -> int:
        balance = await self.balance() + cents
        await self.state.put(balance)
        return balance

    @q.call(idempotent=True)
    async def transfer(self, to: str, cents: int, kill: str = "") -> None:
        """Move money. The worker named ``kill`` dies before it can commit."""
        await self.credit(-cents)
        await Account.at(to, timeout=60).credit(cents)
        if app.running.name == kill:
            os.kill(os.getpid(), signal.SIGKILL)

    @q.call(idempotent=True)
    async def wire(self, to: str, cents: int) -> None:
        await self.credit(-cents)
        await self.send(Account.at(to).credit, cents)

    @q.call(idempotent=True)
    async def book(self, id: str, cents: int) -> None:
        await self.credit(cents)
        await self.state.map("bookings", int).put(id, cents)

    @q.read
    async def balance(self) -> int:
        return await self.state.get(int, default=0)

    @q.read
    async def owner(self) -> str:
        return app.running.name


async def work(url: str, name: str, ttl: float) -> None:
    async with app.run(url, name=name, ttl=ttl):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(work(sys.argv[1], sys.argv[2], float(sys.argv[3])))
