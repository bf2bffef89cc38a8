"""The compiled path of a call under pytest-benchmark; `python -m bench call-cost` measures whole calls.

pytest bench/micro/test_calls.py --benchmark-only
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from quorate.app.core._core import encode_head
from quorate.app.core.records.head import Head, Result
from quorate.app.core.records.wire import Call, Reply, decode_messages
from quorate.app.runtime.endpoint import Recipients, RemoteEndpoint
from quorate.app.transport.connection import Connection
from quorate.app.values.checks import Checks
from quorate.app.values.codec import Codec

FRAME_MESSAGES = 32

app = q.App("micro")


@app.sharded(slots=1)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self) -> None:
        await self.state.put(await self.state.get(int, default=0) + 1)

    @q.read
    async def show(self) -> int:
        return await self.state.get(int, default=0)


@pytest.fixture(scope="module")
def running() -> Iterator[q.Running]:
    """A worker with one active key. Its loop stands still between the tests."""
    loop, stack = asyncio.new_event_loop(), contextlib.AsyncExitStack()

    async def start() -> q.Running:
        client = await stack.enter_async_context(quorate.aio.local())
        worker = await stack.enter_async_context(app.run(client, ttl=600))
        await Counter.at("anna").add()
        return worker

    yield loop.run_until_complete(start())
    loop.run_until_complete(stack.aclose())
    loop.close()


def in_callback(running: q.Running, function: Any) -> None:
    """Call a function in the worker's loop and outside of any task, as its sockets do."""
    loop = running.runtime.loop
    done = loop.create_future()

    def call() -> None:
        try:
            done.set_result(function())
        except Exception as error:
            done.set_exception(error)

    loop.call_soon(call)
    loop.run_until_complete(done)


def connect(received: Any) -> tuple[Connection, list[bytes]]:
    """Return a connection without a socket, and a list with the last frame that it has written."""
    written = [b""]
    transport: Any = SimpleNamespace(write=lambda frame: written.__setitem__(0, frame), get_extra_info=str)
    connection = Connection(lambda *_: None, received, lambda _: None)
    connection.connection_made(transport)
    connection.trusted = True
    return connection, written


def test_reference(benchmark: Any, running: q.Running) -> None:
    benchmark(Counter.at, "anna")


@dataclasses.dataclass
class Line:
    product: str
    count: int


@pytest.mark.parametrize("is_checked", [False, True], ids=["codec alone", "with the check for subclasses"])
def test_encode_a_record(benchmark: Any, is_checked: bool) -> None:
    codec = Codec()
    encode = Checks(codec).encoder(Line, codec.decoder(Line)) if is_checked else codec.encode
    assert codec.decoder(Line)(benchmark(encode, Line("tea", 2))) == Line("tea", 2)


def test_encode_a_head(benchmark: Any) -> None:
    value = msgspec.Raw(b"\x01")
    benchmark(encode_head, Head(1, (value,), (Result("0123456789abcdef", 7, 1e9, value, 7),)))


def test_write_a_frame_of_32_replies(benchmark: Any, running: q.Running) -> None:
    def measure() -> None:
        connection, reply = connect(None)[0], Reply(1, msgspec.Raw(b"\x01"))

        def write() -> None:
            connection._flushing = True  # as during the receipt of a frame
            for _ in range(FRAME_MESSAGES):
                connection.send(reply)
            connection._flush()

        benchmark(write)

    in_callback(running, measure)


def test_serve_a_frame_of_32_reads(benchmark: Any, running: q.Running) -> None:
    host: Any = running.host
    method = Counter.__quorate__.methods["show"]
    call = Call(1, method.path, b"anna", 0, host.owned["Counter", 0].epoch, 60.0, b"\x90", signature=method.signature)
    body = msgspec.msgpack.encode([call] * FRAME_MESSAGES)
    frame = len(body).to_bytes(4, "little") + body

    def measure() -> None:
        unused: Any = SimpleNamespace(has_stalled=lambda now: False)
        connection, written = connect(lambda messages: dispatcher.receive(messages))
        dispatcher: RemoteEndpoint = RemoteEndpoint(Recipients(host, unused, unused, unused), unused, connection)

        def serve() -> None:
            host.environment.capacity.spent = 0.0  # as in a new pass of the loop
            connection.get_buffer(-1)[: len(frame)] = frame
            connection.buffer_updated(len(frame))

        benchmark(serve)
        assert [bytes(reply.value) for reply in decode_messages(written[0][4:])] == [b"\x01"] * FRAME_MESSAGES  # type: ignore[union-attr]

    in_callback(running, measure)


def test_eager_task_for_comparison(benchmark: Any, running: q.Running) -> None:
    async def nothing() -> None: ...

    def start() -> None:
        options: Any = {"context": contextvars.copy_context(), "eager_start": True}
        assert asyncio.Task(nothing(), **options).done()

    in_callback(running, lambda: benchmark(start))
