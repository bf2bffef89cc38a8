"""The app of the script `queues`. No task fails by itself, so only a fault can repeat an attempt."""

import asyncio
import os
import time

import asyncpg
from attempts import recorded

import quorate.app as q

app = q.App("queues")
shop = app.database("shop")
default = app.queue("default", concurrency=2)
heavy = app.queue("heavy", concurrency=1, process=True)
TABLES = "CREATE TABLE ledger (id text, token text)"


@app.lifespan
async def pools():
    async with asyncpg.create_pool(os.environ["SHOP_URL"], min_size=0) as pool:
        yield {"shop": pool}


@app.task(queue=default)
def short(id: str, seconds: float) -> str:
    with recorded(id) as token:
        time.sleep(seconds)
        return token


@app.task(queue=default)
async def long(id: str, seconds: float) -> str:
    with recorded(id) as token:
        await asyncio.sleep(seconds)
        return token


@app.task(queue=default, transaction=shop)
async def charge(connection, id: str, seconds: float) -> str:
    with recorded(id) as token:
        await connection.execute("INSERT INTO ledger VALUES ($1, $2)", id, token)
        await asyncio.sleep(seconds)
        return token


@app.task(queue=heavy)
def render(id: str, seconds: float) -> str:
    with recorded(id) as token:
        time.sleep(seconds)
        return token
