"""Requests that begin just after the owner of their keys has died."""

import asyncio

import pytest
from fastapi import FastAPI

from app.support.apps import replaced_app
from app.support.apps.http_app import allow_all
from app.support.apps.replaced_app import Counter, Double, app
from app.support.web import PATIENCE, serve
from quorate.app.http import router
from quorate.errors import Indeterminate, Unreachable

TTL_SECONDS = 10.0
"""The default on Consul. Elsewhere it makes sure that the replacement takes more than 5 seconds."""


def check_default_timeouts_outlive(fault, url, start_workers):
    """``fault`` is "kill", or "pause" for a machine that vanishes without closing its connections."""
    (first,) = start_workers("first", program=replaced_app.__file__, ttl=TTL_SECONDS)
    api = FastAPI()
    api.include_router(router(app, expose=[Counter.add], authorize=allow_all))

    async def names():
        await passed_timeout(2.0)  # a stream is not repeated once it was sent, so the connection has to end first
        return [name async for name in Counter.at("stream").names()]

    async def passed_timeout(seconds):
        with pytest.raises((Unreachable, Indeterminate)):
            await Counter.at("passed", timeout=seconds).add()

    async def main(running):
        assert await Counter.at("call", timeout=PATIENCE).add() == 1
        assert await Double.at("before", timeout=PATIENCE).execute(1) == 2
        # A process can take longer to start than a timeout may grow, so the successor is ready before the fault.
        await asyncio.to_thread(start_workers, "second", program=replaced_app.__file__, ttl=TTL_SECONDS)
        async with serve(api, prefix="") as web:
            table = app.running.watcher.table
            assert [table.claim(name, 0).worker for name in ("Counter", "Double")] == ["first", "first"]
            getattr(first, fault)()
            *outcomes, response = await asyncio.gather(
                Counter.at("call").add(),
                Double.at("started").start(2),
                Double.at("executed").execute(3),
                asyncio.to_thread(lambda: running.call(Double.at("from a view").start(4))),
                names(),
                passed_timeout(5.0),
                web.post("/Counter/web/add", json={}),
            )
        assert outcomes == [2, None, 6, None, ["second"], None]
        assert response.json() == 1

    with app.connect_sync(url) as running:
        running.call(main(running))
