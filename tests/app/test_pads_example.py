"""Real clients of examples/pads share their state across uvicorn processes, through a kill and a deployment."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

import quorate
from cli.running import PATIENCE, QUORATE, until
from package.pages import blocks
from python_path import python_path

TREE = Path(__file__).parents[2]
EXAMPLE = TREE / "examples/pads"
SLOTS = 64
AWKWARD_APP = """
import asyncio, functools, os, pathlib
import affinity
from starlette.routing import WebSocketRoute
from web import api, application

affinity.HEARTBEAT_SECONDS = 0.001
affinity.app.run = functools.partial(affinity.app.run, name=f"web-{os.getpid()}")

async def save_at_the_end(client):
    await client.accept()
    file = pathlib.Path("saved")
    await client.send_bytes(file.read_bytes() if file.exists() else b"")
    data = b""
    async for part in client.iter_bytes():
        await asyncio.sleep(0.02)  # slower than the client, so that the inbox fills
        await client.send_bytes(part)
        data += part
    await asyncio.sleep(0.5)
    file.write_bytes(data)

api.router.routes.insert(0, WebSocketRoute("/pads/1", save_at_the_end))
"""
TICKER_APP = """
import asyncio, pathlib
from starlette.responses import Response
from starlette.routing import WebSocketRoute
from starlette.websockets import WebSocketDisconnect
from web import api, application

async def tick(client):
    await client.accept()
    try:
        while True:
            await client.send_text("tick")
            await asyncio.sleep(0.01)
    except WebSocketDisconnect:
        pathlib.Path("left").touch()

async def deny(client):
    await client.send_denial_response(Response(status_code=401))

api.router.routes[:0] = [WebSocketRoute("/pads/ticks", tick), WebSocketRoute("/pads/secret", deny)]
"""


class Site:
    """A node, and web servers with a port each, so that a test chooses the process that accepts a connection."""

    def __init__(self, stack, folder):
        self.stack, self.folder, self.ports = stack, folder, {}
        self.node = stack.enter_context(quorate.Node("a", listen="127.0.0.1:0", durability="memory"))
        self.client, self.url = self.node.client(), f"quorate://{self.node.address}"

    def start(self, count, target="web:application"):
        paths = python_path(EXAMPLE)
        environment = {**os.environ, "PYTHONPATH": paths, "QUORATE_URL": self.url}
        for _ in range(count):
            with socket.create_server(("127.0.0.1", 0)) as listener:
                command = [sys.executable, "-m", "uvicorn", target, f"--fd={listener.fileno()}"]
                server = subprocess.Popen(command, cwd=self.folder, env=environment, pass_fds=[listener.fileno()])
                self.stack.enter_context(server)
                self.stack.callback(server.kill)
                self.ports[server] = listener.getsockname()[1]

    def wait_for_even_shares(self):
        def is_even():
            claims = self.client.range(prefix=".quorate/app/connections/live/claims/Connections/")
            owners = [claim.value for claim in claims]
            return [owners.count(owner) for owner in set(owners)] == [SLOTS // 2] * 2

        until(is_even)

    def connect(self, server, path="/pads/1"):
        url = f"ws://127.0.0.1:{self.ports[server]}{path}"
        return self.stack.enter_context(connect(url, proxy=None, open_timeout=PATIENCE, max_queue=None))

    def show(self, server):
        return httpx.get(f"http://127.0.0.1:{self.ports[server]}/pads/1", timeout=PATIENCE, trust_env=False).json()

    def start_owner_and_other(self, target="web:application"):
        self.start(2, target)
        self.wait_for_even_shares()
        [pid] = {self.show(server)["process"] for server in self.ports}
        return sorted(self.ports, key=lambda server: server.pid != pid)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def read(editor, count):
    return [editor.recv(PATIENCE) for _ in range(count)]


def close_code(editor):
    with pytest.raises(ConnectionClosed):
        editor.recv(PATIENCE)
    return editor.close_code


def test_guide_quotes_the_example():
    guide = blocks((TREE / "docs/guide/streams.md").read_text(encoding="utf-8"))
    [excerpt] = [block.text for block in guide if block.mark == "not run: a part of web.py"]
    assert excerpt in (EXAMPLE / "web.py").read_text(encoding="utf-8")


def test_editors_of_two_processes_share_a_pad_that_survives_a_kill(site):
    owner, other = site.start_owner_and_other()
    anna, ben = site.connect(owner), site.connect(other)
    for number in range(20):
        anna.send(f"anna {number}")
        ben.send(f"ben {number}")
    lines = read(anna, 40)
    assert read(ben, 40) == lines
    assert [line for line in lines if "ben" in line] == [f"ben {number}" for number in range(20)]
    anna.close()
    until(lambda: site.show(other)["editors"] == 1)
    with pytest.raises(InvalidStatus, match="403"):
        site.connect(other, "/pads/no/route")

    owner.kill()
    assert close_code(ben) == 1012
    ben = site.connect(other)
    ben.send("back")
    assert read(ben, 41) == [*lines, "back"]


def test_pad_may_have_a_long_name_and_takes_only_text(site):
    site.start(1)
    [server] = site.ports
    anna, ben = (site.connect(server, "/pads/" + 2000 * "x") for _ in range(2))
    ben.send(b"binary")
    assert close_code(ben) == 1003
    anna.send("text")
    assert read(anna, 1) == ["text"]


def test_handlers_that_only_send_or_deny_work_as_without_the_middleware(site, tmp_path):
    (tmp_path / "ticker.py").write_text(TICKER_APP, encoding="utf-8")
    site.start(1, "ticker:application")
    [server] = site.ports
    with site.connect(server, "/pads/ticks") as client:
        for _ in range(100):  # more than the handler's inbox takes
            client.send("unread")
        assert read(client, 1) == ["tick"]
        client.close_socket()
    until((tmp_path / "left").exists)
    with pytest.raises(InvalidStatus, match="401"):
        site.connect(server, "/pads/secret")


@pytest.mark.slow
def test_editors_are_apart_without_the_middleware(site):
    site.start(2, "web:api")
    editors = dict(zip(["anna", "ben"], map(site.connect, site.ports), strict=True))
    until(lambda: [site.show(server)["editors"] for server in site.ports] == [1, 1])
    for name, editor in editors.items():
        editor.send(name)
        assert read(editor, 1) == [name]


@pytest.mark.slow
def test_owner_notices_the_death_of_the_process_that_forwards(site):
    owner, other = site.start_owner_and_other()
    site.connect(other)
    until(lambda: site.show(owner)["editors"] == 1)
    other.kill()
    until(lambda: site.show(owner)["editors"] == 0)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["stop", "drain"])
def test_slow_handler_misses_nothing_and_saves_before_its_key_moves(site, tmp_path, cause):
    (tmp_path / "awkward.py").write_text(AWKWARD_APP, encoding="utf-8")
    owner, other = site.start_owner_and_other("awkward:application")
    editor, parts = site.connect(other), [bytes([number]) * 1000 for number in range(100)]
    for part in parts:
        editor.send(part)
    assert read(editor, 101) == [b"", *parts]
    if cause == "stop":
        owner.terminate()
    else:
        name = f"web-{owner.pid}"
        subprocess.run([*QUORATE, "app", "drain", "connections", name, "--url", site.url], check=True)
    assert close_code(editor) == 1012
    assert read(site.connect(other), 1) == [b"".join(parts)]


@pytest.mark.slow
def test_deployment_loses_no_line_that_an_editor_has_seen(site):
    old_servers = site.start_owner_and_other()
    targets, views, codes = dict(enumerate(old_servers)), {0: [], 1: []}, []

    def keep_typing(number):
        while server := targets.get(number):
            editor, view = site.connect(server), views[number]
            with suppress(ConnectionClosed):
                assert read(editor, len(view)) == view
                while number in targets:
                    editor.send(line := f"{number} after {len(view)}")
                    while view[-1:] != [line]:
                        view += read(editor, 1)
                return
            with suppress(ConnectionClosed):  # a failed send may leave lines of the other editor unread
                while True:
                    view += read(editor, 1)
            codes.append(close_code(editor))

    def wait_for_more_lines():
        wanted = max(map(len, views.values())) + 20
        until(lambda: min(map(len, views.values())) > wanted or any(typist.done() for typist in typists))

    with ThreadPoolExecutor() as pool:
        typists = [pool.submit(keep_typing, number) for number in views]
        try:
            for number, old in enumerate(old_servers):
                site.start(1)
                *_, new = site.ports
                until(lambda: site.client.count(prefix=".quorate/app/connections/live/workers/") == 3)
                targets[number] = new
                wait_for_more_lines()
                old.terminate()
                old.wait(PATIENCE)
            site.wait_for_even_shares()
            wait_for_more_lines()
        finally:
            targets.clear()
    for typist in typists:
        typist.result()
    assert 1012 in codes
    for view in views.values():
        assert read(site.connect(new), len(view)) == view
