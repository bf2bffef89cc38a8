"""The app of the script `ledger`. Each compensation is added only after its step, so a run has to know what it did."""

import asyncio
import os
import random
import time

import asyncpg
import sqlalchemy

import quorate.app as q

app = q.App("ledger")
shop, archive = app.database("shop"), app.database("archive")
"""Two names for one database, because their workers use an async driver for one, and a sync driver for the other."""
FOREVER = q.Retry(attempts=None, pause=0.1, pause_max=1)
TABLES = "CREATE TABLE orders (id text PRIMARY KEY); CREATE TABLE ledger (id text, entry text)"


@app.lifespan
async def pools():
    url = os.environ["SHOP_URL"]
    engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    async with asyncpg.create_pool(url, min_size=0) as pool:
        yield {"shop": pool, "archive": engine}
    engine.dispose()


def pause():
    """Return how long a transaction stays open, so that faults meet it."""
    return random.choice([0, 0, 0.01, 0.2, 1])


async def write(connection, id, entry):
    await connection.execute("INSERT INTO ledger VALUES ($1, $2)", id, entry)
    await asyncio.sleep(pause())


@app.workflow(slots=8)
class Checkout(q.Workflow[None, None]):
    async def run(self, _: None) -> None:
        await self.book("book")
        self.on_failure(self.book, "undo book")
        await asyncio.gather(self.file_away("left"), self.file_away("right"))

    async def file_away(self, entry):
        await self.file(entry)
        self.on_failure(self.file, f"undo {entry}")

    @q.step(transaction=shop, retry=FOREVER, timeout=8)
    async def book(self, connection, entry: str) -> None:
        await write(connection, self.id, entry)
        if entry == "book":
            await shop.send(connection, Counter.at(self.id).add)

    @q.step(transaction=archive, retry=FOREVER, timeout=8, isolation="repeatable read")
    def file(self, connection, entry: str) -> None:
        connection.exec_driver_sql("INSERT INTO ledger VALUES (%s, %s)", (self.id, entry))
        time.sleep(pause())


@app.task(transaction=shop, retry=q.Retry(attempts=1), timeout=8)
async def charge(connection, id: str) -> None:
    """Has one attempt, so any fault in its commit leads to a last failure."""
    await write(connection, id, "charge")


@app.sharded(slots=8)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self) -> None:
        await self.state.put(await self.state.get(int, default=0) + 1)

    @q.read
    async def count(self) -> int:
        return await self.state.get(int, default=0)
