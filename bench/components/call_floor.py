"""The floor of a call: the least that plain Python needs for the same work.

It has no routing, deadlines, contexts or errors. It decodes a typed call, runs the same coroutine, keeps the result
with the value, commits fenced and grouped through the public client, and answers afterwards.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Any

import msgspec

import quorate.aio
from quorate import op

GROUP_COMMITS = 40

encode, pack, unpack = msgspec.msgpack.Encoder().encode, struct.Struct("<I").pack, struct.Struct("<I").unpack_from
decode_call = msgspec.msgpack.Decoder(tuple[int, str, bytes, tuple[int]]).decode
decode_reply = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Framed(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport, self.rest, self.loop = transport, b"", asyncio.get_running_loop()
        self.out: list[bytes] = []

    def data_received(self, data: bytes) -> None:
        data, at = self.rest + data, 0
        while len(data) - at >= 4 and len(data) - at - 4 >= (size := unpack(data, at)[0]):
            self.received(data[at + 4 : at + 4 + size])
            at += 4 + size
        self.rest = data[at:]
        self.ended()

    def received(self, data: bytes) -> None: ...

    def ended(self) -> None: ...

    def send(self, message: object) -> None:
        if not self.out:
            self.loop.call_soon(self.flush)
        data = encode(message)
        self.out += (pack(len(data)), data)

    def flush(self) -> None:
        self.transport.write(b"".join(self.out))
        self.out.clear()


class Key:
    value = version = 0

    async def get(self) -> int:
        return self.value

    async def put(self, value: int) -> None:
        self.value = value

    async def add(self, amount: int) -> int:
        total = await self.get() + amount
        await self.put(total)
        return total

    async def show(self, amount: int) -> int:
        return await self.get()


class FloorWorker(Framed):
    def __init__(self, client: quorate.aio.Client, epoch: int) -> None:
        self.client, self.fence = client, op.create_revision("floor/claim") == epoch
        self.keys: dict[bytes, Key] = {}
        self.batch: list[tuple[int, bytes, Key, int]] = []
        self.tasks: set[asyncio.Task[None]] = set()

    def received(self, data: bytes) -> None:
        number, method, name, arguments = decode_call(data)
        key = self.keys.get(name) or self.keys.setdefault(name, Key())
        try:
            getattr(key, method)(*arguments).send(None)
        except StopIteration as done:
            if method == "show":
                self.send((number, done.value))
            else:
                self.batch.append((number, name, key, done.value))

    def ended(self) -> None:
        while self.batch:
            batch, self.batch = self.batch[:GROUP_COMMITS], self.batch[GROUP_COMMITS:]
            task = self.loop.create_task(self.commit(batch))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

    async def commit(self, batch: list[tuple[int, bytes, Key, int]]) -> None:
        conditions = [op.mod_revision(b"floor/" + name) == key.version for _, name, key, _ in batch]
        writes = [op.put(b"floor/" + name, encode((key.value, number, result))) for number, name, key, result in batch]
        committed = await self.client.transaction().when(self.fence, *conditions).then(*writes).commit()
        assert committed.succeeded
        for number, _, key, result in batch:
            key.version = committed.revision
            self.send((number, result))


class FloorCaller(Framed):
    def __init__(self) -> None:
        self.waiting: dict[int, asyncio.Future[int]] = {}
        self.number = 0

    def call(self, method: str, key: str) -> asyncio.Future[int]:
        self.number += 1
        future = self.waiting[self.number] = self.loop.create_future()
        self.send((self.number, method, key.encode(), (1,)))
        return future

    def received(self, data: bytes) -> None:
        number, result = decode_reply(data)
        self.waiting.pop(number).set_result(result)


async def serve_floor(client: quorate.aio.Client) -> int:
    """Serve the floor in the background, and return its port."""
    epoch = await client.put("floor/claim", b"")
    server = await asyncio.get_running_loop().create_server(lambda: FloorWorker(client, epoch), "127.0.0.1", 0)
    port: int = server.sockets[0].getsockname()[1]
    return port


async def connect_to_floor(port: int) -> FloorCaller:
    return (await asyncio.get_running_loop().create_connection(FloorCaller, "127.0.0.1", port))[1]
