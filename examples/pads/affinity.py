"""ASGI middleware that serves each connection in the process that owns its key. Copy it into your project.

Every web process is also a worker. The process that accepts a connection only forwards its messages:

    client ──► Affinity ── calls of deliver() ──► Connections ──► your app
           ◄──          ◄── the stream serve() ──             ◄──
               any process                        the owner of the key

A connection cannot follow its key to another process. It is closed instead, and the client connects again.
"""

import asyncio
import contextvars
import logging
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from typing import Any, cast

import anyio
from anyio.streams.memory import MemoryObjectSendStream
from starlette.types import ASGIApp, Message, Receive, Scope, Send

import quorate
import quorate.app as q

BUFFERED_MESSAGES = 16  # for each connection and direction; beyond that, the sender waits
HEARTBEAT_SECONDS = 5.0  # keeps the stream of a quiet connection from timing out
TIMEOUT_SECONDS = 30.0
SERVICE_RESTART = 1012  # the close code that asks a client to connect again
SCOPE_FIELDS = {"type", "asgi", "http_version", "method", "scheme", "client", "server", "headers", "subprotocols"}
SCOPE_FIELDS |= {"path", "raw_path", "root_path", "query_string"}  # any other field may hold objects of one process

app = q.App("connections")
log = logging.getLogger(__name__)


@app.sharded(slots=64, state="memory")
class Connections(q.Component[str]):
    """Runs the inner app for all connections of one key."""

    inner: ASGIApp

    def __init__(self) -> None:
        self.inboxes: dict[str, MemoryObjectSendStream[Message]] = {}
        self.handlers: set[asyncio.Task[None]] = set()

    @q.stream
    async def serve(self, id: str, scope: dict[str, Any]) -> AsyncIterator[dict[str, Any] | None]:
        """Yield None once `deliver` works, and then the app's messages, with None as a heartbeat."""
        inbox, incoming = anyio.create_memory_object_stream[Message](BUFFERED_MESSAGES)
        outbox, outgoing = anyio.create_memory_object_stream[Message](BUFFERED_MESSAGES)

        async def receive() -> Message:
            return await anext(incoming, {"type": f"{scope['type']}.disconnect", "code": SERVICE_RESTART})

        async def send(message: Message) -> None:
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):  # receive() reports the disconnect
                await outbox.send(message)

        async def handle() -> None:
            with incoming, outbox:
                await self.inner(scope, receive, send)

        # The handler outlives this stream, so that it sees an ordinary disconnect and can clean up.
        handler = contextvars.Context().run(asyncio.create_task, handle())
        self.handlers.add(handler)
        handler.add_done_callback(self.handlers.discard)
        self.inboxes[id] = inbox
        try:
            message = None
            while True:
                yield message
                message = None
                with anyio.move_on_after(HEARTBEAT_SECONDS):
                    message = dict(await outgoing.receive())
        except anyio.EndOfStream:
            await handler  # raises the app's exception
        finally:
            self.inboxes.pop(id).close()
            outgoing.close()

    @q.call
    async def deliver(self, id: str, message: dict[str, Any]) -> bool:
        """Return False if the inbox is full. Waiting for room here would hold up the key's other connections."""
        try:
            self.inboxes[id].send_nowait(message)
        except anyio.WouldBlock:
            return False
        except (KeyError, anyio.BrokenResourceError):
            pass  # the connection has ended, and its stream reports why
        return True

    async def on_deactivate(self, reason: str, deadline: float) -> None:
        """Let the handlers save their state before the next owner loads it."""
        await asyncio.gather(*self.handlers, return_exceptions=True)


class Affinity:
    """Wraps an app that supports ASGI's lifespan. `key` returns the key of a connection, or None to serve it here."""

    def __init__(self, inner: ASGIApp, key: Callable[[Scope], str | None]) -> None:
        self.inner = inner
        self.key = key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self.run_worker(scope, receive, send)
        elif (key := self.key(scope)) is None:
            await self.inner(scope, receive, send)
        else:
            await forward(Connections.at(key, timeout=TIMEOUT_SECONDS), scope, receive, send)

    async def run_worker(self, lifespan: Scope, receive: Receive, send: Send) -> None:
        """Own keys only between the inner app's startup and its shutdown."""

        async def inner(scope: Scope, receive: Receive, send: Send) -> None:
            headers = [tuple(header) for header in scope["headers"]]  # tuples arrive as lists
            await self.inner({**scope, "headers": headers, "state": dict(lifespan.get("state", {}))}, receive, send)

        async def start_and_send(message: Message) -> None:
            if message["type"] == "lifespan.startup.complete":
                await worker.enter_async_context(app.run(provide={"inner": inner}))
            await send(message)

        async def receive_and_stop() -> Message:
            message = await receive()
            if message["type"] == "lifespan.shutdown":
                await worker.aclose()
            return message

        async with AsyncExitStack() as worker:
            await self.inner(lifespan, receive_and_stop, start_and_send)


async def forward(owner: Connections, scope: Scope, receive: Receive, send: Send) -> None:
    """Pass messages in both directions, until the client leaves, the app returns, or the key moves."""
    id, is_open, last_sent = uuid.uuid4().hex, asyncio.Event(), ""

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
        stream = owner.serve(id, {name: scope[name] for name in SCOPE_FIELDS & scope.keys()})
        async with aclosing(cast("AsyncGenerator[Any, None]", stream)):
            async for message in stream:
                is_open.set()
                if message:
                    last_sent = message["type"]
                    with suppress(OSError):  # the client has left, but its last messages are still to be delivered
                        await send(message)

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
    if scope["type"] == "websocket" and last_sent != "websocket.close":
        if not last_sent:
            await send({"type": "websocket.accept"})  # otherwise the client would get 403, and give up
        await send({"type": "websocket.close", "code": SERVICE_RESTART})
    elif not last_sent:  # the server breaks off a response that has begun
        await send({"type": "http.response.start", "status": 502})
        await send({"type": "http.response.body"})
