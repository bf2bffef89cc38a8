"""Bounds on the memory, the descriptors and the log lines that connections between workers can cost."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import resource
import socket
import struct
import subprocess
import sys
import tracemalloc
import urllib.request
from pathlib import Path

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.fault_rig import PATIENCE, until
from quorate import Overloaded, Unreachable
from quorate.app.core._core import PART_BYTES, Deadlines
from quorate.app.core.records.wire import Call, Challenge, Hello, Reply, compute_proof
from quorate.app.placement.certificates import new_certificate
from quorate.app.transport import budget, connection, listener, peers
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.server import Server
from quorate.testing.processes import reserve_port

MIB = 1 << 20
both_ways = pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "tls"])

app = q.App("crowded")


@app.sharded(slots=1, state="memory")
class Door(q.Component[str]):
    @q.read
    async def knock(self) -> str:
        return "come in"


class Echo:
    """Answers each call with its arguments."""

    def __init__(self, connection):
        self.connection = connection

    def receive(self, messages):
        for call in messages:
            if isinstance(call, Call) and call.id:
                self.connection.send(Reply(call.id, msgspec.Raw(msgspec.msgpack.encode(call.arguments))))

    def leave(self):
        pass

    def close(self):
        pass


class Port:
    """The port of a worker, with real callers and raw sockets that end with the ``stack``."""

    def __init__(self, stack, is_encrypted):
        self.stack = stack
        self.encryption = None
        if is_encrypted:
            pytest.importorskip("cryptography")
            self.encryption = Encryption({1: new_certificate(1)})
        self.server = Server("app", b"secret", Echo, self.encryption)
        self.budget = self.server._budget

    async def start(self):
        self.address = await self.server.start("127.0.0.1:0")
        self.stack.push_async_callback(self.server.stop)
        self.target = ("127.0.0.1", int(self.address.rpartition(":")[2]))

    def caller(self):
        caller = peers.Peers("app", "caller", b"secret", Deadlines(asyncio.get_running_loop()), self.encryption)
        self.stack.push_async_callback(caller.close)
        return caller

    async def connect(self):
        return await self.caller().connect("worker", self.address)

    def idle(self, host="127.0.0.1"):
        return self.stack.enter_context(socket.create_connection(self.target, PATIENCE, (host, 0)))

    async def open_streams(self, tls):
        return await asyncio.open_connection(*self.target, ssl=tls)

    async def raw(self, *, greets):
        """Return the streams of a connection that has read the challenge."""
        reader, writer = await self.open_streams(self.encryption and self.encryption.connecting)
        self.stack.callback(lambda: writer.transport.abort())  # keeps the writer, which would close when collected
        body = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "little"))
        if greets:
            nonce = msgspec.msgpack.decode(body, type=Challenge).nonce
            writer.write(frame(msgspec.msgpack.encode(Hello("app", "raw", compute_proof(b"secret", nonce, "app")))))
        return reader, writer


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Turn off the timeouts, which would hide a missing bound, and which a slow machine could reach."""
    monkeypatch.setattr(listener, "GREETING_SECONDS", 3600.0)
    monkeypatch.setattr(peers, "CONNECT_SECONDS", PATIENCE)
    monkeypatch.setattr(budget, "STALL_TICKS", 10**6)
    monkeypatch.setattr(budget, "ABANDONED_TICKS", 10**6)


def with_port(test):
    """Run an asynchronous test, whose ``port`` is encrypted if its parameter ``is_encrypted`` is set."""

    @functools.wraps(test)
    def run(**fixtures):
        async def main():
            async with contextlib.AsyncExitStack() as stack:
                port = Port(stack, fixtures.get("is_encrypted", False))
                await port.start()
                await asyncio.wait_for(test(**fixtures | {"port": port}), 2 * PATIENCE)

        asyncio.run(main())

    return run


@pytest.fixture
def port():
    """Replaced by ``with_port``."""


def frame(body):
    return struct.pack("<I", len(body)) + body


def part(number, size=PART_BYTES):
    """Return a part that is not the last one of its message."""
    return struct.pack("<II", 1 << 31 | size + 4, number) + bytes(size)


def echo(peer, data):
    return peer.ask(Call(0, "echo", b"", 0, 0, PATIENCE, data), asyncio.get_running_loop().time() + PATIENCE)


async def is_echoed(peer, data):
    return msgspec.msgpack.decode((await echo(peer, data)).value) == data


async def wait_for_end(reader):
    with contextlib.suppress(OSError):
        await reader.read()


def has_ended(idle):
    idle.setblocking(False)
    try:
        while idle.recv(1000):
            pass
    except BlockingIOError:
        return False
    except ConnectionError:
        pass
    return True


# Strangers


@both_ways
@pytest.mark.parametrize(
    "data",
    [part(1, 4000), frame(b"\x96\x01\xa1\xff"), frame(b"\x97\x01\xa0\xa0\xc4\x00\xc4\x00\x00" + b"\x91" * 4000)],
    ids=["part", "not UTF-8", "deeply nested"],
)
@with_port
async def test_stranger_may_send_only_a_greeting(port, is_encrypted, data, caplog):
    reader, writer = await port.raw(greets=False)
    writer.write(data)
    await wait_for_end(reader)
    assert [record.name for record in caplog.records] == ["quorate.app"]
    assert await is_echoed(await port.connect(), b"1")


@with_port
async def test_worker_that_has_not_greeted_may_send_no_parts(port):
    def send_part(reader, writer):
        writer.write(part(1, 4000))
        port.stack.callback(writer.close)

    server = await asyncio.start_server(send_part, "127.0.0.1", 0)
    port.stack.callback(server.close)
    with pytest.raises(Unreachable, match="closed the connection"):
        await port.caller().connect("worker", f"127.0.0.1:{server.sockets[0].getsockname()[1]}")


@both_ways
@with_port
async def test_connection_that_never_greets_is_closed(port, is_encrypted, monkeypatch):
    peer = await port.connect()
    assert await is_echoed(peer, b"1")
    monkeypatch.setattr(listener, "GREETING_SECONDS", 0.01)
    idle = port.idle()
    await until(lambda: has_ended(idle))
    await until(lambda: (len(port.server._connections), len(port.server._opening)), (1, 0))
    assert await is_echoed(peer, b"2")


@both_ways
@with_port
async def test_crowd_of_strangers_is_bounded_and_keeps_out_no_caller(port, is_encrypted, monkeypatch, caplog):
    monkeypatch.setattr(listener, "STRANGERS_MAX", 16)
    monkeypatch.setattr(listener, "GRACE_SECONDS", 0.0)
    slow = port.idle("127.0.0.2")
    crowd = [port.idle() for _ in range(120)]
    await until(lambda: sum(not has_ended(idle) for idle in crowd), 15)
    assert await is_echoed(await port.connect(), b"1")
    assert not has_ended(slow), "the oldest stranger stays, because it is the only one of its host"
    assert len(caplog.records) == budget.REFUSALS_LOGGED_MAX + 1

    monkeypatch.setattr(budget, "REFUSALS_SECONDS", 0.0)
    slow.sendall(b"GET / HTTP/1.1\r\n\r\n")
    await until(lambda: "closed 96 more connections" in caplog.text)


@both_ways
@with_port
async def test_burst_of_callers_waits_for_places_and_gets_in(port, is_encrypted, monkeypatch):
    monkeypatch.setattr(listener, "STRANGERS_MAX", 4)
    monkeypatch.setattr(listener, "GRACE_SECONDS", 3600.0)
    callers = await asyncio.gather(*(port.connect() for _ in range(40)))
    assert all(await asyncio.gather(*(is_echoed(peer, b"1") for peer in callers)))


@both_ways
@with_port
async def test_caller_above_the_limit_is_refused_before_it_sends_a_call(port, is_encrypted, monkeypatch, caplog):
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 2)
    first, second = await port.connect(), await port.connect()
    assert await is_echoed(first, b"1")
    assert await is_echoed(second, b"2")
    with pytest.raises(Unreachable):
        await port.connect()
    assert "maximum of 2 connections" in caplog.text
    first.channel.close()
    await until(lambda: len(port.server._connections), 1)
    assert await is_echoed(await port.connect(), b"3")


@with_port
async def test_stop_ends_an_unfinished_tls_handshake(port):
    encrypted = Port(port.stack, True)
    await encrypted.start()
    idle = encrypted.idle()
    await until(lambda: len(encrypted.server._opening), 1)
    await encrypted.server.stop()
    await until(lambda: has_ended(idle) and not encrypted.server._opening)


@pytest.mark.slow
def test_worker_with_few_descriptors_serves_calls_and_probes_in_a_crowd(tmp_path):
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 1000:
        pytest.skip("this process may not open enough sockets")

    async def knock():
        async with quorate.aio.connect(url) as client, app.connect(client):
            return await Door.at("a", timeout=PATIENCE).knock()

    with contextlib.ExitStack() as stack:
        node = stack.enter_context(quorate.Node("a", listen="127.0.0.1:0", durability="memory"))
        url = f"quorate://{node.address}"
        worker_port, http_port = (stack.enter_context(reserve_port()).getsockname()[1] for _ in range(2))
        command = ["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh", sys.executable, "-m", "quorate", "app", "run"]
        command += ["app.transport.test_connection_bounds:app", "--url", url, "--listen", f"127.0.0.1:{worker_port}"]
        command += ["--http", f"127.0.0.1:{http_port}"]
        log = stack.enter_context(open(tmp_path / "log", "w"))
        worker = stack.enter_context(subprocess.Popen(command, cwd=Path(__file__).parents[2], stderr=log))
        stack.callback(worker.kill)
        assert asyncio.run(knock()) == "come in"
        for _ in range(600):
            stack.enter_context(socket.create_connection(("127.0.0.1", worker_port), PATIENCE))
        with urllib.request.urlopen(f"http://127.0.0.1:{http_port}/live", timeout=PATIENCE) as response:
            assert response.status == 200
        assert asyncio.run(knock()) == "come in"
    assert "Too many open files" not in (tmp_path / "log").read_text()
    assert len((tmp_path / "log").read_text().splitlines()) < 50


# Long messages


@with_port
async def test_incomplete_messages_of_one_connection_are_bounded(port, monkeypatch, caplog):
    monkeypatch.setattr(connection, "PARTED_BYTES_MAX", 20 * PART_BYTES)
    reader, writer = await port.raw(greets=True)
    writer.write(b"".join(part(number) for number in range(21)))
    await wait_for_end(reader)
    assert "more data in partial messages than is allowed" in caplog.text
    await until(lambda: port.budget.incomplete_bytes, 0)


def excess_bytes_max():
    """Return what a connection without the turn can add to a full budget: its allowance, and the parts of one read."""
    return 4 * PART_BYTES


@both_ways
@with_port
async def test_incomplete_messages_of_all_connections_are_bounded(port, is_encrypted, monkeypatch):
    monkeypatch.setattr(budget, "INCOMPLETE_BYTES_MAX", MIB)
    monkeypatch.setattr(budget, "TICK_SECONDS", 0.01)
    streams = [await port.raw(greets=True) for _ in range(8)]
    for _, writer in streams:
        writer.write(part(1) * 64)
    await until(lambda: len(port.budget._waiting) == 7 and port.budget.incomplete_bytes > 4 * MIB)
    assert await is_echoed(await port.connect(), bytes(100_000)), "a short message does not wait"
    assert port.budget.incomplete_bytes <= MIB + 4 * MIB + 7 * excess_bytes_max()

    long_call = asyncio.ensure_future(is_echoed(await port.connect(), bytes(2 * MIB)))
    await until(lambda: len(port.budget._waiting), 8)
    monkeypatch.setattr(budget, "STALL_TICKS", 10)  # the caller is in this process, so it sends between ticks
    assert await long_call


@with_port
async def test_caller_that_waits_for_its_turn_keeps_its_connection(port, monkeypatch):
    monkeypatch.setattr(budget, "INCOMPLETE_BYTES_MAX", 0)
    monkeypatch.setattr(budget, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(peers, "TICK_SECONDS", 0.01)
    _, writer = await port.raw(greets=True)
    writer.write(part(1) * 4)
    await until(lambda: port.budget._turn is not None)
    peer, ticks = await port.connect(), []
    long_call = asyncio.ensure_future(is_echoed(peer, bytes(MIB)))
    tick = peers.Peer.tick_all
    monkeypatch.setattr(peers.Peer, "tick_all", lambda every: (tick(every), ticks.append(peer.is_silent))[0])
    await until(lambda: len(ticks) > 4 * peers.SILENT_TICKS)
    assert not any(ticks)
    assert not long_call.done()
    writer.close()
    assert await long_call


@both_ways
@with_port
async def test_long_messages_of_many_callers_arrive_through_a_small_budget(port, is_encrypted, monkeypatch):
    monkeypatch.setattr(budget, "INCOMPLETE_BYTES_MAX", MIB // 2)
    monkeypatch.setattr(connection, "BATCH_BYTES_MAX", 2 * MIB)
    sizes, hold = [], budget.Budget.hold
    monkeypatch.setattr(budget.Budget, "hold", lambda *args: (hold(*args), sizes.append(args[0].incomplete_bytes)))
    callers = [await port.connect() for _ in range(8)]
    calls = [is_echoed(peer, bytes([number]) * (MIB - 1000 * number)) for peer in callers for number in range(6)]
    assert all(await asyncio.gather(*calls))
    assert MIB // 2 < max(sizes) <= MIB // 2 + 2 * MIB + 8 * excess_bytes_max()
    await until(lambda: (port.budget.incomplete_bytes, port.budget.unsent_bytes), (0, 0))


@with_port
async def test_long_answers_of_many_workers_arrive_through_a_small_budget(port, monkeypatch):
    monkeypatch.setattr(budget, "INCOMPLETE_BYTES_MAX", MIB // 2)
    caller, workers = port.caller(), [Port(port.stack, False) for _ in range(8)]
    for worker in workers:
        await worker.start()
    port.stack.push_async_callback(caller.close)  # before the workers, which would wait for it
    sizes, hold = [], caller._budget.hold
    caller._budget.hold = lambda *args: (hold(*args), sizes.append(caller._budget.incomplete_bytes))
    connected = [await caller.connect(worker.address, worker.address) for worker in workers]
    assert all(await asyncio.gather(*(is_echoed(peer, bytes(2 * MIB)) for peer in connected)))
    assert MIB // 2 < max(sizes) <= MIB // 2 + 2 * MIB + 8 * excess_bytes_max()


@both_ways
@with_port
async def test_unsent_bytes_of_all_connections_are_bounded(port, is_encrypted, monkeypatch):
    monkeypatch.setattr(budget, "UNSENT_BYTES_MAX", 5 * MIB // 2)
    other = Port(port.stack, False)
    other.encryption, other.server = port.encryption, Server("app", b"secret", Echo, port.encryption)
    await other.start()
    caller = port.caller()
    first, second = await caller.connect("first", port.address), await caller.connect("second", other.address)
    calls = [echo(first, bytes(MIB)) for _ in range(3)]
    with pytest.raises(Overloaded, match="is not keeping up"):
        echo(first, b"1")
    calls += [echo(second, b"1"), echo(second, bytes(MIB))]
    with pytest.raises(Overloaded):
        echo(second, bytes(MIB))
    assert all(isinstance(answer, Reply) for answer in await asyncio.gather(*calls))
    assert await is_echoed(first, b"1")
    assert await is_echoed(second, b"1")
    assert caller._budget.unsent_bytes == 0


@with_port
async def test_idle_connection_has_no_read_buffer_of_its_own(port):
    tracemalloc.start()
    try:
        for _ in range(50):
            await port.raw(greets=True)
        await until(lambda: len(port.server._listener._admitted), 50)
        assert tracemalloc.get_traced_memory()[0] < 50 * budget.READ_BYTES // 2
    finally:
        tracemalloc.stop()
