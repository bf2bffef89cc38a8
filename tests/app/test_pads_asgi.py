"""The middleware of examples/pads keeps ASGI's promises to its app and to its server, which these tests play."""

import asyncio
import contextlib
import gc
import importlib.util
import sys
from pathlib import Path

import pytest

import quorate
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until

SOURCE = Path(__file__).parents[2] / "examples/pads/affinity.py"
START = {"type": "http.response.start", "status": 200}


@pytest.fixture
def affinity(monkeypatch):
    """The module, with an app of its own and a node."""
    spec = importlib.util.spec_from_file_location("affinity", SOURCE)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "affinity", module)
    spec.loader.exec_module(module)
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        monkeypatch.setenv("QUORATE_URL", f"quorate://{node.address}?timeout={PATIENCE}")
        yield module


class Server:
    """One call of an app."""

    def __init__(self, application, type, *events, version="2.4", **scope):
        self.events, self.sent, self.is_closed = asyncio.Queue(), asyncio.Queue(), False
        for event in events:
            self.events.put_nowait(event)
        scope = {"type": type, "asgi": {"spec_version": version}, "path": "/", "headers": [], **scope}
        self.task = asyncio.create_task(application(scope, self.events.get, self.send))

    async def send(self, message):
        if self.is_closed:
            raise OSError("closed")
        self.sent.put_nowait(message)

    async def next(self):
        return await asyncio.wait_for(self.sent.get(), PATIENCE)

    async def end(self):
        await asyncio.wait_for(self.task, PATIENCE)


@contextlib.asynccontextmanager
async def serving(affinity, handler):
    """Run the middleware around a handler. Like Django, the app does not support the lifespan."""

    async def inner(scope, receive, send):
        if scope["type"] == "lifespan":
            raise ValueError("unsupported")
        await handler(scope, receive, send)

    application = affinity.Affinity(inner, key=lambda scope: scope["path"])
    lifespan = Server(application, "lifespan", {"type": "lifespan.startup"})
    assert await lifespan.next() == {"type": "lifespan.startup.complete"}
    try:
        yield application
    finally:
        lifespan.events.put_nowait({"type": "lifespan.shutdown"})
        assert await lifespan.next() == {"type": "lifespan.shutdown.complete"}
        await lifespan.end()


def sending_forever(message, errors):
    async def handler(scope, receive, send):
        try:
            while True:
                await send(message)
                await asyncio.sleep(0.001)
        except OSError as error:
            errors.append(error)
            raise

    return handler


TICK = {"type": "websocket.send", "text": "tick"}
CHUNK = {"type": "http.response.body", "body": b"tick", "more_body": True}


@pytest.mark.parametrize(
    ("type", "version", "message", "unread"),
    [
        ("websocket", "2.4", TICK, 0),
        ("websocket", "2.4", TICK, 16),
        ("websocket", "2.4", TICK, 100),
        ("http", "2.3", CHUNK, 0),
    ],
)
@in_event_loop
async def test_handler_that_only_sends_learns_that_its_client_has_left(
    affinity, type, version, message, unread, caplog
):
    gc.collect()  # the garbage of earlier tests may log too
    caplog.clear()
    errors = []
    async with serving(affinity, sending_forever(message, errors)) as application:
        server = Server(application, type, *unread * [{"type": "websocket.receive", "text": ""}], version=version)
        assert await server.next() == message
        server.is_closed = unread > affinity.BUFFERED_MESSAGES  # then the disconnect is behind the unread messages
        server.events.put_nowait({"type": f"{type}.disconnect"})
        await server.end()
        await until(lambda: len(errors), 1)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@in_event_loop
async def test_handler_that_only_sends_does_not_hold_up_the_shutdown(affinity):
    errors = []
    async with serving(affinity, sending_forever(TICK, errors)) as application:
        server = Server(application, "websocket")
        await server.next()
    assert errors  # at its deadline, the worker would have canceled the handler instead
    await server.end()
    *_, last = [server.sent.get_nowait() for _ in range(server.sent.qsize())]
    assert last == {"type": "websocket.close", "code": 1012}


@in_event_loop
async def test_handler_gets_the_last_messages_and_the_disconnect_and_its_late_error_is_logged(affinity, caplog):
    events = [{"type": "websocket.connect"}, {"type": "websocket.disconnect", "code": 4000, "reason": "bye"}]
    received, may_receive = [], asyncio.Event()

    async def handler(scope, receive, send):
        await may_receive.wait()
        received.extend([await receive() for _ in range(3)])
        raise RuntimeError("on purpose")

    async with serving(affinity, handler) as application:
        await Server(application, "websocket", *events).end()
        may_receive.set()
        await until(lambda: "on purpose" in caplog.text)
    assert received == [*events, events[-1]]


@in_event_loop
async def test_handler_that_already_waits_gets_the_close_code_of_its_client(affinity):
    received, disconnect = [], {"type": "websocket.disconnect", "code": 4001}

    async def handler(scope, receive, send):
        await send({"type": "websocket.accept"})
        received.append(await receive())

    async with serving(affinity, handler) as application:
        server = Server(application, "websocket")
        await server.next()
        server.events.put_nowait(disconnect)
        await server.end()
        await until(lambda: received, [disconnect])


@in_event_loop
async def test_app_of_an_older_server_goes_on_after_a_response_that_nobody_reads(affinity):
    background = []

    async def handler(scope, receive, send):
        assert await receive() == {"type": "http.disconnect"}
        await send(START)
        await send({"type": "http.response.body"})
        background.append("done")

    async with serving(affinity, handler) as application:
        await Server(application, "http", {"type": "http.disconnect"}, version="2.3").end()
        await until(lambda: background, ["done"])


@in_event_loop
async def test_scope_and_response_may_have_any_iterable_and_size(affinity):
    scopes, body = [], bytes(range(256)) * 40_000

    async def handler(scope, receive, send):
        scopes.append(scope)
        await send({**START, "headers": (iter(pair) for pair in [(b"name", b"value")])})
        await send({"type": "http.response.body", "body": (buffer := bytearray(body))})
        buffer.clear()

    extensions = {"http.response.trailers": {}, "http.response.pathsend": {}}
    async with serving(affinity, handler) as application:
        server = Server(application, "http", headers=iter([(b"a", b"b")]), client=("host", 1), extensions=extensions)
        await server.end()
    start, *parts = [server.sent.get_nowait() for _ in range(server.sent.qsize())]
    assert start["headers"] == [(b"name", b"value")]
    assert b"".join(part["body"] for part in parts) == body
    assert [part.get("more_body", False) for part in parts] == [*(len(parts) - 1) * [True], False]
    [scope] = scopes
    assert (scope["headers"], scope["client"]) == ([(b"a", b"b")], ("host", 1))
    assert scope["extensions"] == {"http.response.trailers": {}}


@in_event_loop
async def test_worker_that_cannot_start_fails_the_startup_and_shuts_the_app_down(affinity, monkeypatch):
    events = []

    async def inner(scope, receive, send):
        while "lifespan.shutdown" not in events:
            events.append((await receive())["type"])
            await send({"type": f"{events[-1]}.complete"})

    monkeypatch.setenv("QUORATE_URL", "quorate://?unknown=option")
    lifespan = Server(affinity.Affinity(inner, key=lambda _: None), "lifespan", {"type": "lifespan.startup"})
    answer = await lifespan.next()
    await lifespan.end()
    assert answer["type"] == "lifespan.startup.failed"
    assert "ConfigError" in answer["message"]
    assert events == ["lifespan.startup", "lifespan.shutdown"]


@in_event_loop
async def test_app_that_fails_its_startup_gets_no_worker(affinity):
    failure = {"type": "lifespan.startup.failed", "message": "on purpose"}

    async def inner(scope, receive, send):
        await receive()
        await send(failure)

    lifespan = Server(affinity.Affinity(inner, key=lambda _: None), "lifespan", {"type": "lifespan.startup"})
    assert await lifespan.next() == failure
    await lifespan.end()
