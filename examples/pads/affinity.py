"""ASGI middleware that serves each connection in the process that owns its key. Copy it into your project.

Every web process is also a worker. The process that accepts a connection only forwards its messages:

    client ──► Affinity ── calls of deliver() ──► Connections ──► your app
           ◄──          ◄── the stream serve() ──             ◄──
               any process                        the owner of the key

A connection cannot follow its key to another process. It is closed instead, and the client connects again.
"""

import asyncio
import contextvars
import hashlib
import logging
import traceback
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from typing import Any, cast

import anyio
from starlette.types import ASGIApp, Message, Receive, Scope, Send

import quorate
import quorate.app as q

BUFFERED_MESSAGES = 16  # for each connection and direction; beyond that, the sender waits
CHUNK_BYTES = 1 << 20  # a larger body of a response travels in parts
HEARTBEAT_SECONDS = 5.0  # keeps the stream of a quiet connection from timing out
KEY_BYTES = 1000  # a component's key is limited, so a longer one is hashed
TIMEOUT_SECONDS = 30.0
SERVICE_RESTART = 1012  # the close code that asks a client to connect again
SCOPE_FIELDS = {"type", "asgi", "http_version", "method", "scheme", "client", "server", "headers", "subprotocols"}
SCOPE_FIELDS |= {"path", "raw_path", "root_path", "query_string"}  # any other field may hold objects of one process
EXTENSIONS = {"tls", "websocket.http.response", "http.response.trailers", "http.response.early_hint"}  # no files

app = q.App("connections")
log = logging.getLogger(__name__)


class Disconnected(OSError):
    """Raised by `send` once the client has left, or the key has moved."""


class Connection:
    """The `receive` and `send` of one handler."""

    def __init__(self, scope: Scope) -> None:
        self.inbox, self.incoming = anyio.create_memory_object_stream[Message](BUFFERED_MESSAGES)
        self.outbox, self.outgoing = anyio.create_memory_object_stream[Message](BUFFERED_MESSAGES)
        self.is_connected = True
        self.disconnect: Message = {"type": f"{scope['type']}.disconnect"}
        if scope["type"] == "websocket":
            self.disconnect["code"] = SERVICE_RESTART
        # Before version 2.4, an app may expect that its response can be sent, and that its background tasks then run.
        version = tuple(map(int, scope.get("asgi", {}).get("spec_version", "2.0").split(".")))
        self.always_raises = scope["type"] == "websocket" or version >= (2, 4)

    async def receive(self) -> Message:
        return await anext(self.incoming, None) or dict(self.disconnect)  # which may have changed during the wait

    async def send(self, message: Message) -> None:
        if self.is_connected:
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
                for part in parts_of(plain(message)):
                    await self.outbox.send(part)
                return
        if self.always_raises or message.get("more_body"):
            raise Disconnected("the connection is closed")


@app.sharded(slots=64, state="memory")
class Connections(q.Component[str]):
    """Runs the inner app for all connections of one key."""

    inner: ASGIApp

    def __init__(self) -> None:
        self.connections: dict[str, Connection] = {}
        self.handlers: set[asyncio.Task[None]] = set()

    @q.stream
    async def serve(self, id: str, scope: dict[str, Any]) -> AsyncIterator[dict[str, Any] | None]:
        """Yield None once `deliver` works, and then the app's messages, with None as a heartbeat."""
        connection = self.connections[id] = Connection(scope)

        async def handle() -> None:
            try:
                with connection.incoming, connection.outbox, suppress(Disconnected):
                    await self.inner(plain(scope), connection.receive, connection.send)
            except Exception:
                if id in self.connections:
                    raise
                log.exception("the handler of %r has failed after its connection had ended", scope["path"])

        # The handler outlives this stream, so that it sees an ordinary disconnect and can clean up.
        handler = contextvars.Context().run(asyncio.create_task, handle())
        self.handlers.add(handler)
        handler.add_done_callback(self.handlers.discard)
        try:
            message = None
            while True:
                yield message
                message = None
                with anyio.move_on_after(HEARTBEAT_SECONDS):
                    message = dict(await connection.outgoing.receive())
        except anyio.EndOfStream:
            await handler  # raises the app's exception
        finally:
            del self.connections[id]
            connection.inbox.close()
            connection.outgoing.close()

    @q.call
    async def deliver(self, id: str, message: dict[str, Any]) -> bool:
        """Return False if the inbox is full. Waiting for room here would hold up the key's other connections."""
        if (connection := self.connections.get(id)) is None:
            return True  # the connection has ended, and its stream reports why
        if message["type"].endswith(".disconnect"):  # needs no room, because the handler may never receive
            connection.disconnect, connection.is_connected = message, False
            connection.inbox.close()
            return True
        try:
            with suppress(anyio.BrokenResourceError):  # the handler has returned
                connection.inbox.send_nowait(message)
        except anyio.WouldBlock:
            return False
        return True

    @q.call
    async def stop_sending(self, id: str) -> None:
        """Let `send` raise. The client has left, but its last messages are still to be delivered."""
        if connection := self.connections.get(id):
            connection.is_connected = False

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the handlers save their state before the next owner loads it."""
        await asyncio.gather(*self.handlers, return_exceptions=True)


class Affinity:
    """Wraps an ASGI app. `key` returns the key of a connection, or None to serve it here."""

    def __init__(self, inner: ASGIApp, key: Callable[[Scope], str | None]) -> None:
        self.inner = inner
        self.key = key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self.run_worker(scope, receive, send)
        elif scope["type"] not in ("http", "websocket") or (key := self.key(scope)) is None:
            await self.inner(scope, receive, send)
        else:
            if len(data := key.encode()) > KEY_BYTES:
                key = hashlib.sha256(data).hexdigest()
            await forward(Connections.at(key, timeout=TIMEOUT_SECONDS), scope, receive, send)

    async def run_worker(self, lifespan: Scope, receive: Receive, send: Send) -> None:
        """Own keys only between the inner app's startup and its shutdown."""

        async def inner(scope: Scope, receive: Receive, send: Send) -> None:
            await self.inner({**scope, "state": dict(lifespan.get("state", {}))}, receive, send)

        inner_lifespan = Lifespan(self.inner, lifespan)
        started = await inner_lifespan.ask(await receive())
        if started["type"] == "lifespan.startup.failed":
            await send(started)
            return
        phase, failure = "startup", None
        try:
            async with app.run(provide={"inner": inner}):
                await send(started)
                phase = "shutdown"
                await receive()
        except Exception:  # after an exception, the server would go on without a worker
            failure = {"type": f"lifespan.{phase}.failed", "message": traceback.format_exc()}
        stopped = await inner_lifespan.ask({"type": "lifespan.shutdown"})
        await send(failure or stopped)


class Lifespan:
    """Passes the events of the lifespan to an app, which need not support them."""

    def __init__(self, inner: ASGIApp, scope: Scope) -> None:
        self.events: asyncio.Queue[Message] = asyncio.Queue()
        self.answers: asyncio.Queue[Message | None] = asyncio.Queue()
        self.task = asyncio.create_task(self.run(inner, scope))

    async def run(self, inner: ASGIApp, scope: Scope) -> None:
        try:
            await inner(scope, self.events.get, self.answers.put)
        except Exception as error:
            log.warning("the app does not support ASGI's lifespan, or has failed in it: %r", error)
        finally:
            self.answers.put_nowait(None)

    async def ask(self, event: Message) -> Message:
        self.events.put_nowait(event)
        answer = None if self.task.done() else await self.answers.get()
        return answer or {"type": f"{event['type']}.complete"}


async def forward(owner: Connections, scope: Scope, receive: Receive, send: Send) -> None:
    """Pass messages in both directions, until the client leaves, the app returns, or the key moves."""
    id, is_open, last_sent = uuid.uuid4().hex, asyncio.Event(), ""
    forwarded = plain({name: scope[name] for name in SCOPE_FIELDS & scope.keys()})
    forwarded["extensions"] = {
        name: part for name, part in (scope.get("extensions") or {}).items() if name in EXTENSIONS
    }

    async def to_owner() -> None:
        await is_open.wait()
        while True:
            message = dict(await receive())
            while not await owner.deliver(id, message):
                await asyncio.sleep(0.01)
            if message["type"].endswith(".disconnect"):
                return

    async def to_client() -> None:
        nonlocal last_sent
        has_left = False
        async with aclosing(cast("AsyncGenerator[Any]", owner.serve(id, forwarded))) as stream:
            async for message in stream:
                is_open.set()
                if message and not has_left:
                    last_sent = message["type"]
                    try:
                        await send(plain(message))
                    except OSError:
                        has_left = True
                        await owner.stop_sending(id)

    tasks = [asyncio.create_task(to_owner()), asyncio.create_task(to_client())]
    try:
        try:
            await next(asyncio.as_completed(tasks))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    except (quorate.Indeterminate, quorate.NotHappened) as error:
        log.info("closing the connection to %r: %s", scope["path"], error)
        with suppress(OSError):
            await ask_to_reconnect(scope, send, last_sent)


async def ask_to_reconnect(scope: Scope, send: Send, last_sent: str) -> None:
    """End a connection whose key has moved. The server breaks off a response that has begun."""
    if scope["type"] == "websocket" and last_sent in ("", "websocket.accept", "websocket.send"):
        if not last_sent:
            await send({"type": "websocket.accept"})  # otherwise the client would get 403, and give up
        await send({"type": "websocket.close", "code": SERVICE_RESTART})
    elif last_sent in ("", "http.response.early_hint"):
        await send({"type": "http.response.start", "status": 502})
        await send({"type": "http.response.body"})


def plain(message: Message) -> dict[str, Any]:
    """Copy a message or a scope. ASGI allows any iterable in them, which may be used up or changed after the call."""
    converters: dict[str, Callable[[Any], Any]] = {"client": tuple, "server": tuple, "body": bytes, "bytes": bytes}
    converters |= {"subprotocols": list, "links": list, "headers": lambda headers: list(map(tuple, headers))}
    return {
        name: converters[name](value) if name in converters and value is not None else value
        for name, value in message.items()
    }


def parts_of(message: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Split a large body."""
    body = message.get("body") or b""
    starts = range(0, len(body), CHUNK_BYTES)
    for start in starts[:-1]:
        yield {**message, "body": body[start : start + CHUNK_BYTES], "more_body": True}
    yield {**message, "body": body[starts[-1] :]} if starts else message
