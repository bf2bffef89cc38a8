"""The login of the guide to HTTP holds no connection of its pool while a response is open."""

import contextlib

import asyncpg
from fastapi import Depends, FastAPI, HTTPException, Request

from app.support.apps.http_app import Cart, Import, allow_all, app
from app.support.event_loop import in_event_loop
from app.support.web import shop
from package.pages import blocks
from package.test_manual import PAGES
from quorate.app.http import router


@in_event_loop
async def test_open_outputs_leave_the_pool_free(postgres):
    names = {"Request": Request, "HTTPException": HTTPException}
    [login] = [block.text for block in blocks(PAGES["docs/guide/http.md"]) if "test_http_login" in block.mark]
    exec(login, names)
    api = FastAPI()
    routes = router(app, expose=[Cart.show, Import, Import.progress], authorize=allow_all, timeout=60)
    api.include_router(routes, prefix="/shop", dependencies=[Depends(names["login"])])
    async with (
        asyncpg.create_pool(postgres.url, min_size=1, max_size=1) as api.state.pool,
        shop(api) as web,
        contextlib.AsyncExitStack() as stack,
    ):
        await api.state.pool.execute("CREATE TEMPORARY TABLE sessions AS SELECT 'anna' AS name, 't1' AS token")
        assert (await web.get("/Cart/a/show")).status_code == 403
        web.cookies["session"] = "t1"
        await web.put("/Import/i1", json="first")
        for _ in range(3):
            output = await stack.enter_async_context(web.stream("GET", "/Import/i1/outputs/progress"))
            assert output.status_code == 200
        assert (await web.get("/Cart/a/show")).status_code == 200
