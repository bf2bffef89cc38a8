"""A real uvicorn stops although responses are open, and the page of the pipeline goes on after its restart."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import httpx
import pytest

from app.support.event_loop import in_event_loop
from app.support.web import PATIENCE, chromium_page, eventually, parse_events
from package.pages import blocks, reserved_ports
from package.test_manual import PAGES, TREE
from python_path import python_path

PIPELINE = TREE / "examples" / "pipeline"
SHOP = """
import contextlib
from app.support.apps import http_app

async def authorize(request, call):
    print(call.method, flush=True)
    return await http_app.allow_all(request, call)

@contextlib.asynccontextmanager
async def lifespan(api):
    async with http_app.app.run():
        yield

api = http_app.create_api(authorize=authorize)
api.router.lifespan_context = lifespan
"""
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://unix:{socket}; }}
    }}
}}
"""


@pytest.fixture
def socket():
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        yield str(Path(folder, "web"))


@contextlib.asynccontextmanager
async def started(*command, **options):
    process = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def answers(web):
    with contextlib.suppress(httpx.TransportError):
        return (await web.get("/missing")).status_code == 404


@contextlib.asynccontextmanager
async def uvicorn(folder, url, socket):
    """Serve ``web:api`` of a folder, and yield the process and a client."""
    path = python_path(TREE / "tests")
    environment = os.environ | {"QUORATE_URL": url, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
    command = sys.executable, "-m", "uvicorn", "web:api", f"--uds={socket}", "--no-access-log"
    transport = httpx.AsyncHTTPTransport(uds=socket, verify=False)
    async with (
        started(*command, cwd=folder, env=environment, stdout=subprocess.PIPE) as server,
        httpx.AsyncClient(transport=transport, base_url="http://shop", timeout=PATIENCE) as web,
    ):
        await eventually(lambda: server.returncode is not None or answers(web))
        yield server, web


@in_event_loop
async def test_sigterm_ends_streams_outputs_and_waits(url, socket, tmp_path, capfd):
    (tmp_path / "web.py").write_text(SHOP, encoding="utf-8")
    async with uvicorn(tmp_path, url, socket) as (server, web):
        await web.put("/shop/Import/i1", json="first")
        waiting = asyncio.create_task(web.get("/shop/Import/i1/result?wait=300"))
        while await server.stdout.readline() != b"result\n":
            pass
        async with (
            web.stream("GET", "/shop/Import/i1/outputs/progress") as output,
            web.stream("GET", "/shop/Cart/a/quiet") as stream,
        ):
            server.terminate()
            for response in output, stream:
                await response.aread()
                name, _, problem = parse_events(response.text)[-1]
                assert (name, problem["type"]) == ("problem", "Indeterminate")
                assert "\nretry: " in response.text
        assert ((await waiting).status_code, (await waiting).json()["status"]) == (202, "running")
        assert await server.wait() in (0, -signal.SIGTERM)
    assert "Traceback" not in capfd.readouterr().err


def test_guide_shows_the_code_of_the_page():
    page = (PIPELINE / "page.html").read_text(encoding="utf-8")
    follow, use = (block.text for block in blocks(PAGES["docs/guide/progress.md"]) if block.language == "js")
    assert follow in page
    assert textwrap.indent(use, "  ") in page


@pytest.mark.slow
@in_event_loop
async def test_page_goes_on_after_a_restart_behind_nginx(url, socket, tmp_path):
    nginx = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or pytest.skip("nginx is not installed")
    async with contextlib.AsyncExitStack() as stack:
        page = await stack.enter_async_context(chromium_page())
        port = stack.enter_context(reserved_ports(1))
        (tmp_path / "nginx.conf").write_text(NGINX.format(port=port, socket=socket), encoding="utf-8")
        await stack.enter_async_context(started(nginx, "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"))
        proxy = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, verify=False)
        await stack.enter_async_context(proxy)
        refused = set()
        page.on("response", lambda response: response.status == 502 and refused.add(response.url.partition("?")[0]))

        async with uvicorn(PIPELINE, url, socket) as (server, _):
            await eventually(lambda: answers(proxy))
            await page.goto(str(proxy.base_url))
            await page.fill("#text", "a harbor\nan icebreaker")
            await page.click("text=Upload")
            await page.wait_for_selector("#approve:visible")
            server.terminate()
            await server.wait()
        await eventually(lambda: len(refused) == 2)  # both outputs
        async with uvicorn(PIPELINE, url, socket):
            await page.click("#approve")
            await page.wait_for_selector("#status:text-is('completed')")
            assert await page.text_content("#summary") == "About: harbor icebreaker "
