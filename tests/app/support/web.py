"""Serves a web app with uvicorn in the event loop of a test."""

import asyncio
import contextlib
import json
import shutil
import socket

import httpx
import pytest
import uvicorn

import quorate.aio
from app.support.apps import http_app

PATIENCE = 40.0


class Server(uvicorn.Server):
    capture_signals = contextlib.nullcontext


@contextlib.asynccontextmanager
async def serve(api, prefix="/shop"):
    """Yield a client of a server on a free port."""
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server = Server(uvicorn.Config(api, log_config=None, ws="none", lifespan="off", timeout_graceful_shutdown=1))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}{prefix}"
        serving = asyncio.create_task(server.serve([listener]))
        try:
            async with httpx.AsyncClient(base_url=url, timeout=PATIENCE, trust_env=False, verify=False) as web:
                yield web
        finally:
            server.should_exit = True
            await serving


@contextlib.asynccontextmanager
async def shop(api=None, *, is_remote=False, **options):
    """Run the app of the HTTP tests, and yield a client. ``is_remote``: the routes call the worker over a socket."""
    http_app.ran.clear()
    http_app.gates.clear()
    async with (
        quorate.aio.local() as client,
        http_app.app.run(client, stop_seconds=1),
        http_app.app.connect(client) if is_remote else contextlib.nullcontext(),
        serve(api or http_app.create_api(**options)) as web,
    ):
        yield web


@contextlib.asynccontextmanager
async def chromium_page():
    """Yield a page of a browser, or skip the test."""
    browsers = pytest.importorskip("playwright.async_api")
    chromium = shutil.which("chromium") or pytest.skip("chromium is not on the PATH")
    options = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
    async with browsers.async_playwright() as playwright:
        page = await (await playwright.chromium.launch(executable_path=chromium, args=options)).new_page()
        page.set_default_timeout(PATIENCE * 1000)
        yield page


async def send_raw(web, target, *headers, body=b""):
    """Send a request as it is, where a client would normalize it. Return the reader and the writer."""
    reader, writer = await asyncio.open_connection("127.0.0.1", web.base_url.port)
    writer.write("\r\n".join([f"{target} HTTP/1.1", "Host: shop", *headers, "", ""]).encode() + body)
    return reader, writer


async def status_of(web, target, *headers, body=b""):
    reader, writer = await send_raw(web, target, *headers, body=body)
    with contextlib.closing(writer):
        return int((await reader.readline()).split()[1])


async def eventually(condition):
    """Wait until a function returns something true. The test's own time limit ends the wait."""
    while not (await result if asyncio.iscoroutine(result := condition()) else result):
        await asyncio.sleep(0.01)


def problem(response):
    """Return the status and the type of a problem, and its field if it has one."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    body = response.json()
    assert body["status"] == response.status_code
    return (response.status_code, body["type"], *([body["field"]] if "field" in body else []))


def parse_events(text):
    """Return the name, the id and the data of each event."""
    blocks = [dict(line.split(": ", 1) for line in block.split("\n")) for block in text.split("\n\n") if ": " in block]
    return [(block.get("event"), block.get("id"), json.loads(block["data"])) for block in blocks]
