"""Long-lived responses: server-sent events, and work that is canceled when the client leaves or the server stops."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import signal
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator
from typing import Any, Final, Literal, final

from fastapi import Response
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope, Send

from quorate.app.common.entropy import random_fraction
from quorate.app.http.problems import HttpProblem, problem_of
from quorate.app.model.extensions import Extensions
from quorate.errors import ConnectionLost

__all__ = [
    "COMMENT", "MEDIA_TYPE", "NO_STORE", "EventStream", "RequestCounter", "format_event", "format_problem",
    "retry_response", "until_disconnect", "until_shutdown",
]  # fmt: skip


FIRST_EVENT_SECONDS: Final = 1.0
"""How long a stream waits for its first event before it sends status 200. A later error is sent as an event."""
PING_SECONDS: Final = 15.0
"""How often a stream sends an empty comment, so that proxies do not close its connection as idle."""
STALL_SECONDS: Final = 60.0
"""A client that accepts no data for this long loses its stream."""
SHUTDOWN_POLL_SECONDS: Final = 1.0
"""How often :func:`until_shutdown` checks whether the web server is stopping."""
RETRY_MILLISECONDS: Final = (1000, 3000)
"""The range of the delay before a browser reconnects after an outage.

Each delay is random, so that browsers do not all reconnect at once.
"""
MEDIA_TYPE: Final = "text/event-stream"
NO_STORE: Final = "private, no-store"
COMMENT: Final = b":\n\n"
"""An empty comment in the format of server-sent events, which clients ignore."""
# X-Accel-Buffering turns off nginx's buffering.
_HEADERS: Final = {"Cache-Control": NO_STORE, "X-Accel-Buffering": "no"}
_LINE_BREAK_ESCAPES: Final = {character.encode(): b"\\u%04x" % ord(character) for character in "\x85\u2028\u2029"}
"""Escapes for the Unicode line breaks that JSON allows in strings.

httpx and other clients that use ``splitlines()`` would end a line at these characters.
"""


@final
class RequestCounter:
    """Counts the requests of one kind that a router is serving."""

    def __init__(self, limit: int, name: str) -> None:
        self._free = limit
        self._name = name

    @contextlib.contextmanager
    def count_request(self) -> Iterator[None]:
        """Count one request for the duration of a block. Raises HttpProblem if the limit is reached."""
        if self._free < 1:
            raise HttpProblem("Overloaded", f"too many {self._name} are open: try again later")
        self._free -= 1
        try:
            yield
        finally:
            self._free += 1


async def until_disconnect[T](receive: Receive, work: Awaitable[T]) -> T:
    """Return the result of some work. If the client disconnects first, cancel it and raise ClientDisconnect."""

    async def listen() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    return await _await_unless_interrupted(listen(), work, ClientDisconnect)


async def until_shutdown[T](work: Awaitable[T]) -> T:
    """Return the result of some work. If uvicorn begins to stop first, cancel it and raise ConnectionLost.

    uvicorn waits for all responses before it ends the lifespan, and ASGI has no event for the start of a shutdown. So
    this function polls ``should_exit`` of uvicorn's server object. It gets that object from the installed signal
    handlers, which are bound methods of it.
    """
    servers = [getattr(signal.getsignal(number), "__self__", None) for number in (signal.SIGTERM, signal.SIGINT)]

    async def listen() -> None:
        # A stopping server may still accept requests. Sleep first, so that their clients do not retry in a tight loop.
        await asyncio.sleep(SHUTDOWN_POLL_SECONDS)
        while not any(getattr(server, "should_exit", False) for server in servers):
            await asyncio.sleep(SHUTDOWN_POLL_SECONDS)

    return await _await_unless_interrupted(listen(), work, lambda: ConnectionLost("the web server is stopping"))


async def _await_unless_interrupted[T](
    end: Coroutine[Any, Any, None], work: Awaitable[T], error: Callable[[], Exception]
) -> T:
    working, listening = asyncio.ensure_future(work), asyncio.create_task(end)
    try:
        await asyncio.wait([working, listening], return_when=asyncio.FIRST_COMPLETED)
    finally:
        listening.cancel()
        if is_abandoned := working.cancel():
            await asyncio.wait([working])
    if is_abandoned and working.cancelled():
        raise error()
    return working.result()


def format_event(data: bytes, *, name: str = "", number: int | None = None, retry_ms: int = 0) -> bytes:
    """Return an event whose data is one line of JSON."""
    head = (f"event: {name}\n" if name else "") + ("" if number is None else f"id: {number}\n")
    if retry_ms:
        head += f"retry: {retry_ms}\n"
    if not data.isascii():
        for character, escaped in _LINE_BREAK_ESCAPES.items():
            data = data.replace(character, escaped)
    return head.encode() + b"data: " + data + b"\n\n"


def format_problem(problem: HttpProblem, extensions: Extensions) -> bytes:
    """Return the event that ends a stream with an error."""
    shortest, longest = RETRY_MILLISECONDS
    retry_ms = round(shortest + random_fraction() * (longest - shortest)) if problem.is_temporary else 0
    return format_event(problem.encode(extensions), name="problem", retry_ms=retry_ms)


def retry_response(problem: HttpProblem, extensions: Extensions) -> Response:
    """Return a problem as a stream with status 200. An ``EventSource`` reconnects only after 200 (HTML §9.2.3)."""
    return Response(format_problem(problem, extensions), 200, _HEADERS, MEDIA_TYPE)


@final
class EventStream(Response):
    """Sends formatted events. The HTTP status is 200, 204 if there are no events, or an error status.

    The status is held back until the first event. The ``events`` generator may yield empty bytes to say that its first
    event may take long. The status is then held back for at most ``FIRST_EVENT_SECONDS``. ``refuse`` returns the
    response for an error that occurs before the status is sent.
    """

    media_type = MEDIA_TYPE

    def __init__(
        self, events: AsyncGenerator[bytes], streams: RequestCounter, extensions: Extensions,
        refuse: Callable[[HttpProblem], Response],
    ) -> None:  # fmt: skip
        self.status_code, self.background = 200, None
        self.init_headers(_HEADERS)
        self._events = events
        self._streams = streams
        self._extensions = extensions
        self._context = contextvars.copy_context()  # carries the headers of the call
        self._create_error_response = refuse
        self._is_head = False
        self._state: Literal["new", "open", "ended"] = "new"
        self._write_lock = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the stream until it ends, fails or loses its client."""
        replacement: Response | None = None
        self._is_head = scope["method"] == "HEAD"
        try:
            with self._streams.count_request():
                await until_disconnect(receive, self._context.run(asyncio.create_task, self._forward(send)))
            replacement = Response(status_code=204) if self._state == "new" else None
        except ClientDisconnect:
            replacement = Response(status_code=499) if self._state == "new" else None
        except HttpProblem as problem:
            replacement = self._create_error_response(problem)
        if replacement is not None:
            missing = [header for header in self.raw_headers if header not in replacement.raw_headers]
            replacement.raw_headers += [header for header in missing if header[0] != b"content-type"]
            await replacement(scope, receive, send)
        if self.background is not None:
            await self.background()

    async def _forward(self, send: Send) -> None:
        problem: HttpProblem | None = None
        try:
            await until_shutdown(self._write_events(send))
        except ClientDisconnect:
            raise
        except Exception as error:
            problem = problem_of(error, self._extensions)
        if self._state != "new":
            await self._write(send, b"" if problem is None else format_problem(problem, self._extensions), is_last=True)
        elif problem is not None:
            raise problem

    async def _write_events(self, send: Send) -> None:
        pinging: asyncio.Task[None] | None = None
        try:
            async with contextlib.aclosing(self._events) as events:
                async for event in events:
                    if event:
                        await self._write(send, event)
                    pinging = pinging or asyncio.create_task(self._ping(send))
        finally:
            if pinging is not None and pinging.cancel():
                await asyncio.wait([pinging])  # the ping task may be in the middle of sending the HTTP status

    async def _ping(self, send: Send) -> None:
        await asyncio.sleep(FIRST_EVENT_SECONDS)
        with contextlib.suppress(ClientDisconnect):
            while True:
                await self._write(send, COMMENT)
                await asyncio.sleep(PING_SECONDS)

    async def _write(self, send: Send, data: bytes, *, is_last: bool = False) -> None:
        async def write() -> None:
            async with self._write_lock:
                if self._state == "new":
                    await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
                    self._state = "open"
                if self._state == "open":
                    # The response to HEAD ends with its first write. The server then reports a disconnect, which ends
                    # the stream.
                    has_more = not (is_last or self._is_head)
                    await send({"type": "http.response.body", "body": data, "more_body": has_more})
                    self._state = "open" if has_more else "ended"

        try:
            await asyncio.wait_for(write(), STALL_SECONDS)
        except TimeoutError, OSError:
            raise ClientDisconnect from None
