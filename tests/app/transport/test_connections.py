"""Connections between workers: their frames, and a stop at each step of a handshake."""

from __future__ import annotations

import asyncio
import gc
import itertools
import time
import warnings
from unittest.mock import Mock

import msgspec
import pytest

from app.support.fault_rig import PATIENCE, Counter, rigged, until
from quorate import Moved
from quorate.app.admin.connection import open_admin
from quorate.app.core._core import Deadlines
from quorate.app.core.records.wire import Call, End
from quorate.app.transport.connection import Connection
from quorate.app.transport.peers import Peers
from quorate.app.transport.server import Server


async def stop_during_handshake(first: str, steps: int) -> bool:
    """Return whether the handshake had ended before."""
    server = Server("app", b"secret", lambda connection: Mock())
    peers = Peers("app", "caller", b"secret", Deadlines(asyncio.get_running_loop()))
    connecting = asyncio.ensure_future(peers.connect("worker", await server.start("127.0.0.1:0")))
    for _ in range(steps + 1):
        await asyncio.sleep(0)
    has_ended = connecting.done()
    if first == "worker":
        await server.stop()
    await peers.close()
    await asyncio.gather(connecting, return_exceptions=True)
    if first == "caller":
        await until(lambda: len(server._connections), 0)
        await server.stop()
    return has_ended


@pytest.mark.parametrize("first", ["caller", "worker"])
def test_stop_at_each_step_of_a_handshake_closes_both_ends(first, monkeypatch):
    monkeypatch.setattr("quorate.app.transport.server.GOODBYE_SECONDS", 0.1)
    monkeypatch.setattr("quorate.app.transport.listener.GREETING_SECONDS", 3600.0)  # which would hide a leak
    for steps in itertools.count():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            has_ended = asyncio.run(stop_during_handshake(first, steps))
            gc.collect()
        assert [str(warning.message) for warning in caught] == [], f"after {steps} steps"
        if has_ended:
            break


def test_each_pass_begins_with_a_short_frame():
    async def send_bursts():
        connection, transport = Connection(Mock(), Mock(), Mock()), Mock()
        connection.connection_made(transport)
        for count in 400, 70:
            for id in range(count):
                connection.send(End(id))
            await asyncio.sleep(0)
        return [len(msgspec.msgpack.decode(call.args[0][4:])) for call in transport.write.call_args_list]

    assert asyncio.run(send_bursts()) == [32, 64, 128, 128, 48, 32, 38]


def test_stop_that_is_cancelled_at_once_has_said_goodbye():
    async def cancel_stop():
        server = Server("app", b"secret", lambda connection: Mock())
        peers = Peers("app", "caller", b"secret", Deadlines(asyncio.get_running_loop()))
        peer = await peers.connect("worker", await server.start("127.0.0.1:0"))
        await until(lambda: all(connection.trusted for connection in server._connections))
        answer = peer.ask(Call(0, "Cart.add", b"", 0, 0, 0.0, b""), time.monotonic() + PATIENCE)
        stopping = asyncio.ensure_future(server.stop())
        await asyncio.sleep(0)
        stopping.cancel()
        assert isinstance(await answer, Moved)
        await peers.close()
        await until(lambda: len(server._connections), 0)

    asyncio.run(cancel_stop())


@pytest.mark.parametrize("answers", [True, False])
@pytest.mark.parametrize("who", ["caller", "operator"])
@rigged
async def test_encrypted_connection_is_closed_when_its_user_has_left(rig, who, answers):
    """TLS closes only after the peer has answered, and the event loop of a command ends at once."""
    pytest.importorskip("cryptography")

    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    rig.app.encrypt = True
    await rig.start(remote=False)
    async with rig.app.connect(rig.client) if who == "caller" else open_admin(rig.client, "rig") as user:
        peers = user.caller._peers if who == "caller" else user._peers_for(True)
        peer = await peers.connect("w1", rig.link.advertise)
        socket = peer.channel._transport.get_extra_info("socket")
        if not answers:
            rig.link.flowing.clear()
    assert socket.fileno() == -1
    rig.link.flowing.set()


@rigged
async def test_stopped_worker_has_closed_the_encrypted_connection_of_a_silent_caller(rig):
    pytest.importorskip("cryptography")
    stop, descriptors = Server.stop, []

    async def stop_without_answers(server):
        sockets = [connection._transport.get_extra_info("socket") for connection in server._connections]
        rig.link.flowing.clear()
        await stop(server)
        descriptors.extend(socket.fileno() for socket in sockets)
        rig.link.flowing.set()

    @rig.app.sharded(slots=1)
    class Cart(Counter): ...

    rig.monkeypatch.setattr("quorate.app.transport.server.GOODBYE_SECONDS", 0.01)
    rig.monkeypatch.setattr(Server, "stop", stop_without_answers)
    rig.app.encrypt = True
    await rig.start(remote=False)
    async with open_admin(rig.client, "rig") as admin:
        await admin._peers_for(True).connect("w1", rig.link.advertise)
        await rig.stop()
    assert set(descriptors) == {-1}
