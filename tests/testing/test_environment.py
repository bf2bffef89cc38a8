"""The code under test stays in its rig, whichever deployment the environment names."""

import asyncio

import pytest

import quorate
import quorate.app as q
from quorate.testing import run_app, run_app_sync

app = q.App("mail")
sent = []


@app.task
async def send(to: str) -> None:
    sent.append(to)


async def enqueue():
    await send.aenqueue("anna")


async def enqueue_in_a_thread():
    await asyncio.to_thread(send.enqueue, "anna")


async def connect():
    async with app.connect():  # as the lifespan of a web server does
        await enqueue()


async def connect_sync():
    def work():
        with app.connect_sync() as running:
            running.call(send.start("anna"))

    await asyncio.to_thread(work)


async def run():
    async with app.run():
        await send.at("1", timeout=60).start("anna")
        await send.at("1", timeout=60).result()


@pytest.fixture
def production(monkeypatch):
    sent.clear()
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node, node.client() as client:
        monkeypatch.setenv("QUORATE_URL", f"quorate://{node.address}")
        monkeypatch.setenv("QUORATE_APP_STORE", "not a store")
        yield client


@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("use", [enqueue, enqueue_in_a_thread, connect, connect_sync, run])
def test_code_without_a_url_uses_the_rig(production, use, is_sync):
    async def main():
        async with run_app(app) as rig:
            await use()
            await rig.settle(60)

    if is_sync:
        with run_app_sync(app) as rig:
            asyncio.run(use())
            rig.settle(60)
    else:
        asyncio.run(main())
    assert (sent, production.count()) == (["anna"], 0)
    asyncio.run(connect())
    assert production.count()
