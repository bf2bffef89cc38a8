"""The app that the tests of the commands and of the console operate."""

import asyncio
import threading
import uuid
from collections.abc import AsyncIterator
from datetime import date

import quorate.app as q

app = q.App("bank")
entered, proceed = threading.Event(), threading.Event()


@app.error
class Frozen(Exception):
    pass


@app.sharded(slots=8)
class Account(q.Component[str]):
    """Keeps its balance in an attribute. A negative balance freezes it."""

    async def on_activate(self):
        self.cents = await self.state.get(int, default=0)

    async def on_reminder(self, name):
        pass

    @q.read
    async def balance(self) -> int:
        return self.cents

    @q.call(idempotent=True)
    async def credit(self, cents: int, note: str = "") -> int:
        if self.cents < 0:
            raise Frozen(f"{self.key} is frozen")
        self.cents += cents
        await self.state.put(self.cents)
        if note:
            await self.state.map("notes/2026", int).put(note, cents)
            await self.remind(note, after=3600)
        return self.cents

    @q.call(idempotent=True)
    async def pay(self, to: str, cents: int) -> None:
        await self.send(Account.at(to).credit, cents)

    @q.call(timeout=60)
    async def linger(self) -> None:
        entered.set()
        await asyncio.to_thread(proceed.wait, 60)
        await self.state.put(self.cents + 1)

    @q.stream
    async def parts(self, day: date) -> AsyncIterator[int]:
        for part in (day.year, day.month):
            yield part


@app.sharded(slots=2)
class Card(q.Component[uuid.UUID]):
    """Writes its state only when it is deactivated."""

    schema = 2

    @classmethod
    def upgrade(cls, schema, value):
        return value * 100

    async def on_activate(self):
        self.cents = await self.state.get(int, default=0)

    async def on_deactivate(self, reason, deadline):
        await self.state.put(self.cents)

    @q.read
    async def limit(self) -> int:
        return self.cents


class Setting(q.Component[None]):
    @q.read
    async def value(self) -> int:
        return await self.state.get(int, default=0)


@app.singleton
class Rate(Setting):
    pass


@app.daemon(per="worker")
class Teller(Setting):
    pass


@app.cron("0 3 * * *", tz="Europe/Berlin")
async def interest() -> None:
    pass
