"""A message that kills or blocks real workers is counted and set aside."""

import asyncio
import contextlib

import pytest

import quorate.aio
from app.support.apps.poison_message_app import Account, app
from app.support.paths import APPS
from cli.running import PATIENCE, Command
from quorate import QuorateError
from quorate.app.admin.connection import open_admin
from quorate.app.admin.readers import open_reader
from quorate.app.admin.state import Inspector


@pytest.mark.slow
@pytest.mark.parametrize("effect", ["exit", "block"])
def test_message_that_ends_its_worker_is_set_aside(url, effect):
    async def main():
        async with quorate.aio.connect(url) as client, app.connect(client):
            with contextlib.suppress(QuorateError):  # the worker may die before it answers
                await Account.at("sender", timeout=PATIENCE).post(effect, url)
            while True:
                with contextlib.suppress(QuorateError):
                    if await Account.at("target").total():
                        break
                await asyncio.sleep(0.1)
            async with open_admin(client, "fragile") as admin, open_reader(admin) as reader:
                return (await Inspector(admin, reader).messages(None, None, 10))["messages"]

    options = (f"--url={url}", "--workers=2")
    with Command("app", "run", "poison_message_app:app", *options, cwd=APPS) as workers:
        workers.line("worker started")
        message, *_ = asyncio.run(main())
    assert (message["state"], message["method"], message["failures"]) == ("set aside", "poison", 1)
    assert "its worker died or lost its slots" in message["error"]
