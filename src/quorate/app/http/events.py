"""Responses that last: server-sent events, and work that ends when its client disconnects."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncGenerator, Awaitable, Iterator
from typing import Final, TypeVar, final

from fastapi import Response
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope, Send

from quorate.app.http.problems import HttpProblem, problem_of
from quorate.app.model.extensions import Extensions
from quorate.app.transport.waiting import wait_for

__all__ = ["EventStream", "RequestCounter", "format_event", "until_disconnect"]

T = TypeVar("T")

FIRST_EVENT_SECONDS: Final = 1.0
"""How long the status waits for the first event. A later error becomes an event."""
PING_SECONDS: Final = 15.0
"""Proxies close a connection that is quiet for long."""
STALL_SECONDS: Final = 60.0
"""A client that accepts no data for this long loses its stream."""
_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # the second one is for nginx


@final
class RequestCounter:
    """Counts the requests of one kind that a router is serving."""

    def __init__(self, limit: int, name: str) -> None:
        self._free = limit
        self._name = name

    @contextlib.contextmanager
    def hold(self) -> Iterator[None]:
        """Take a place for a block. Raises HttpProblem if none is free."""
        if self._free < 1:
            raise HttpProblem("Overloaded", f"too many {self._name} are open: try again later")
        self._free -= 1
        try:
            yield
        finally:
            self._free += 1


async def until_disconnect(receive: Receive, work: Awaitable[T]) -> T:
    """Return the result of some work. If the client disconnects first, cancel it and raise ClientDisconnect."""

    async def listen() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    working, listening = asyncio.ensure_future(work), asyncio.create_task(listen())
    try:
        await asyncio.wait([working, listening], return_when=asyncio.FIRST_COMPLETED)
    finally:
        listening.cancel()
        if is_abandoned := working.cancel():
            await asyncio.wait([working])
    if is_abandoned and working.cancelled():
        raise ClientDisconnect
    return working.result()


def format_event(data: bytes, *, name: str = "", number: int | None = None) -> bytes:
    """Return an event whose data is one line of JSON."""
    head = (f"event: {name}\n" if name else "") + ("" if number is None else f"id: {number}\n")
    return head.encode() + b"data: " + data + b"\n\n"


@final
class EventStream(Response):
    """Sends formatted events. The status is that of an early error, or 204 if there are no events.

    The source yields empty bytes to say that its first event may take long. The status then waits for that event only
    for ``FIRST_EVENT_SECONDS``.
    """

    media_type = "text/event-stream"

    def __init__(self, events: AsyncGenerator[bytes, None], streams: RequestCounter, extensions: Extensions) -> None:
        self.status_code, self.background = 200, None
        self.init_headers(_HEADERS)
        self._events = events
        self._streams = streams
        self._extensions = extensions
        self._context = contextvars.copy_context()  # has the headers of the call
        self._has_started = False
        self._writing = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the stream until it ends, fails or loses its client."""
        other: Response | None = None
        try:
            with self._streams.hold():
                await until_disconnect(receive, self._context.run(asyncio.create_task, self._forward(send)))
            other = None if self._has_started else Response(status_code=204)
        except ClientDisconnect:
            other = None if self._has_started else Response(status_code=499)
        except HttpProblem as problem:
            other = problem.response(self._extensions)
        if other is not None:
            other.raw_headers += [header for header in self.raw_headers if header[0] != b"content-type"]
            await other(scope, receive, send)
        if self.background is not None:
            await self.background()

    async def _forward(self, send: Send) -> None:
        pinging: asyncio.Task[None] | None = None
        problem: HttpProblem | None = None
        try:
            async with contextlib.aclosing(self._events) as events:
                async for event in events:
                    if event:
                        await self._write(send, event)
                    pinging = pinging or asyncio.create_task(self._ping(send))
        except ClientDisconnect:
            raise
        except Exception as error:
            problem = problem_of(error, self._extensions)
        finally:
            if pinging is not None and pinging.cancel():
                await asyncio.wait([pinging])  # it may be sending the status
        if self._has_started:
            last = b"" if problem is None else format_event(problem.encode(self._extensions), name="problem")
            await self._write(send, last, is_last=True)
        elif problem is not None:
            raise problem

    async def _ping(self, send: Send) -> None:
        await asyncio.sleep(FIRST_EVENT_SECONDS)
        with contextlib.suppress(ClientDisconnect):
            while True:
                await self._write(send, b":\n\n")
                await asyncio.sleep(PING_SECONDS)

    async def _write(self, send: Send, data: bytes, *, is_last: bool = False) -> None:
        async def write() -> None:
            async with self._writing:
                if not self._has_started:
                    await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
                    self._has_started = True
                await send({"type": "http.response.body", "body": data, "more_body": not is_last})

        try:
            await wait_for(write(), STALL_SECONDS)
        except (OSError, asyncio.TimeoutError):
            raise ClientDisconnect from None
