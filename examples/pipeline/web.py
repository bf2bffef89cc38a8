"""The page and the HTTP API of the pipeline, with a worker and a mock model provider in the same process.

Start it in this directory, and open http://localhost:8000:

    pip install msgspec cronsim fastapi uvicorn httpx
    quorate up -- uvicorn web:api

A chunk with an "é" makes its import fail. Then fix the provider's plan, and resume the import on the page:

    curl -X POST localhost:8000/provider/fix

With PROVIDER_URL, this process only serves the page, and workers run elsewhere: `quorate app run pipeline:app`.
A real service takes the tenant from its login.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, Request
from fastapi.responses import FileResponse
from pipeline import Import, app
from provider import Provider

import quorate.app as q
from quorate.app.http import router


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    if "PROVIDER_URL" in os.environ:
        async with app.connect():
            yield
        return
    mock = Provider()
    api.mount("/provider", mock.api)
    with mock.serve() as os.environ["PROVIDER_URL"]:
        async with app.run():
            yield


async def authorize(request: Request, call: q.HttpCall) -> q.Allow | None:
    tenant = call.key.partition(":")[0]
    priority = 1 if request.headers.get("X-Urgent") == "true" else 0
    return q.Allow(tenant, group=tenant, priority=priority) if tenant.isalnum() and len(tenant) <= 40 else None


EXPOSED = [Import, q.request(Import, "resume"), Import.approved, Import.progress, Import.tokens]

api = FastAPI(title="Pipeline", lifespan=lifespan)
api.include_router(router(app, expose=EXPOSED, authorize=authorize))


@api.get("/", include_in_schema=False)
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))
