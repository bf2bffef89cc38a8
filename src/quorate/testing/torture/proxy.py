"""The network between the nodes: a TCP proxy that can cut, delay and break every connection.

The proxy has an address for each node, and the other nodes and the clients know only that one. A member says in the
first frame of a connection who it is. So each pair of nodes can be treated differently, and each direction too. A
connection that begins in another way belongs to a client. This needs no privileges and works on every system.

If a direction is cut, the proxy keeps the bytes and delivers them after the cut, because TCP would send them again. Or
it breaks the connections of the pair. A lost packet delays everything behind it until TCP sends it again, and each
further loss doubles that time.

The proxy runs as a child process. :class:`Network` controls it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import sys
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import IO, Any, Final

from quorate.engine.addresses import parse_address
from quorate.testing.child_process import Child, die_with_parent, send_reply

__all__ = ["CLIENT", "Network"]

CLIENT: Final = ""
"""The name that stands for all clients in a pair."""
HEADER_BYTES: Final = 24
HELLO: Final = 1
HELLO_BYTES: Final = HEADER_BYTES + 25
"""Frame header, version (1 byte), cluster (16), node (8): see docs/internals/formats.md."""
QUEUED_BYTES_MAX: Final = 1 << 20
"""How much one direction holds back. Then the proxy stops reading, as TCP does when its window is full."""
RESEND_SECONDS: Final = 0.2
"""The shortest time after which TCP sends a lost packet again (on Linux)."""


@dataclass
class Fate:
    """What happens to the bytes from one node to another. ``loss`` and ``resets`` are probabilities for each packet."""

    cut: bool = False
    delay_ms: float = 0.0
    loss: float = 0.0
    resets: float = 0.0


class Side(asyncio.Protocol):
    """One side of a proxied connection, with the bytes that came from it and wait to be passed to the other side."""

    def __init__(self, connection: ProxiedConnection, *, is_caller: bool) -> None:
        self.connection = connection
        self.is_caller = is_caller
        self.transport: asyncio.Transport | None = None
        self.queue: deque[tuple[float, bytes]] = deque()
        """(time at which they are due, bytes)"""
        self.queued_bytes = 0
        self.last_due = 0.0
        self.timer: asyncio.TimerHandle | None = None
        self.has_ended = False
        self.other_is_full = False
        """The other side does not accept more bytes now."""

    @property
    def other(self) -> Side:
        return self.connection.node if self.is_caller else self.connection.caller

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        if self.is_caller:
            self.connection.proxy.connections.add(self.connection)

    def data_received(self, data: bytes) -> None:
        proxy = self.connection.proxy
        due = proxy.loop.time()
        fate = self.connection.fate(self)
        if fate is not None:
            rng = proxy.random
            if fate.resets and rng.random() < fate.resets:
                self.connection.reset()
                return
            if fate.delay_ms:
                due += fate.delay_ms * rng.uniform(0.5, 1.5) / 1000
            resend_seconds = RESEND_SECONDS
            while fate.loss and rng.random() < fate.loss:
                due += resend_seconds
                resend_seconds *= 2
        self.last_due = max(due, self.last_due)  # TCP keeps the order
        self.queue.append((self.last_due, data))
        self.queued_bytes += len(data)
        self.pump()

    def pump(self) -> None:
        """Pass on the bytes that are due."""
        target = self.other.transport
        loop = self.connection.proxy.loop
        fate = self.connection.fate(self)
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if target is not None and not (fate is not None and fate.cut) and self.connection.is_open:
            while self.queue and self.queue[0][0] <= loop.time() and not self.other_is_full:
                data = self.queue.popleft()[1]
                self.queued_bytes -= len(data)
                if not target.is_closing():
                    target.write(data)
            if self.queue and not self.other_is_full:
                self.timer = loop.call_at(self.queue[0][0], self.pump)
            if self.has_ended and not self.queue:
                target.close()
        elif not self.connection.is_open:
            self.connection.identify()
        if self.transport is not None and not self.has_ended:
            if self.queued_bytes > QUEUED_BYTES_MAX:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def pause_writing(self) -> None:
        self.other.other_is_full = True

    def resume_writing(self) -> None:
        self.other.other_is_full = False
        self.other.pump()

    def eof_received(self) -> bool:
        self.has_ended = True
        self.pump()
        return True  # the other direction stays open until it ends too

    def connection_lost(self, error: Exception | None) -> None:
        self.has_ended = True
        self.transport = None
        if self.other.transport is None and (self.connection.is_open or self.is_caller):
            self.connection.forget()
        else:
            self.pump()


class ProxiedConnection:
    """A connection from a ``caller``, a member or a client, to a ``node``."""

    def __init__(self, proxy: Proxy, target: str) -> None:
        self.proxy = proxy
        self.source: str | None = None
        """The name of the calling node, CLIENT, or None until it is known."""
        self.target = target
        self.is_open = False
        self.caller = Side(self, is_caller=True)
        self.node = Side(self, is_caller=False)
        self.task: asyncio.Task[None] | None = None

    def fate(self, side: Side) -> Fate | None:
        """Return what happens to the bytes that come from one side."""
        if self.source is None:
            return None
        pair = (self.source, self.target) if side.is_caller else (self.target, self.source)
        return self.proxy.fates.get(pair)

    def identify(self) -> None:
        """Find out who calls, once enough bytes have arrived. Then connect to the node."""
        if self.source is not None:
            return
        received = b"".join(data for _, data in self.caller.queue)
        if not b"QRT".startswith(received[:3]) or (len(received) >= 5 and received[4] != HELLO):
            self.source = CLIENT
        elif len(received) >= HELLO_BYTES:
            node = int.from_bytes(received[HELLO_BYTES - 8 : HELLO_BYTES], "little")
            self.source = self.proxy.names.get(node, CLIENT)
        elif self.caller.has_ended:
            self.forget()
            return
        else:
            return
        self.task = self.proxy.loop.create_task(self.connect())

    async def connect(self) -> None:
        node = parse_address(self.proxy.addresses[self.target])
        try:
            await self.proxy.loop.create_connection(lambda: self.node, node.host, node.port)
        except OSError:
            self.reset()
            return
        self.is_open = True
        self.caller.pump()
        self.node.pump()

    def reset(self) -> None:
        """Break the connection at once. Bytes that wait are lost."""
        for side in (self.caller, self.node):
            side.queue.clear()
            if side.transport is not None:
                side.transport.abort()
        self.forget()

    def forget(self) -> None:
        self.proxy.connections.discard(self)
        if self.task is not None and self.task is not asyncio.current_task():
            self.task.cancel()
        for side in (self.caller, self.node):
            if side.timer is not None:
                side.timer.cancel()


class Proxy:
    """All addresses and connections, in the process of the proxy."""

    def __init__(self, seed: int) -> None:
        self.loop = asyncio.get_running_loop()
        self.random = random.Random(f"{seed}/network")
        self.names: dict[int, str] = {}
        """The names of the nodes by id."""
        self.addresses: dict[str, str] = {}
        """Where the nodes listen, by name."""
        self.fates: dict[tuple[str, str], Fate] = {}
        """By source and target."""
        self.connections: set[ProxiedConnection] = set()
        self.servers: list[asyncio.Server] = []

    async def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request of :class:`Network`."""
        command = request["command"]
        if command == "open":
            name = request["name"]
            self.names[request["id"]] = name
            self.addresses[name] = request["address"]
            server = await self.loop.create_server(lambda: ProxiedConnection(self, name).caller, "127.0.0.1", 0)
            self.servers.append(server)
            return {"address": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"}
        if command == "set":
            pairs = [(source, target) for source, target in request["pairs"]]
            for pair in pairs:
                fate = self.fates.setdefault(pair, Fate())
                for name, value in request["fate"].items():
                    setattr(fate, name, value)
            if request["breaks"]:
                for connection in [one for one in self.connections if (one.source, one.target) in pairs]:
                    connection.reset()
        else:
            pairs = list(self.fates) if request["pairs"] is None else [tuple(pair) for pair in request["pairs"]]
            for pair in pairs:
                for name in request["names"]:
                    setattr(self.fates.get(pair, Fate()), name, getattr(Fate(), name))
        for connection in list(self.connections):
            connection.caller.pump()
            connection.node.pump()
        return {}


async def serve() -> None:
    """Answer requests until standard input ends."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    proxy = Proxy(json.loads(await reader.readline())["seed"])
    send_reply({"running": True})
    while line := await reader.readline():
        send_reply(await proxy.answer(json.loads(line)))


class Network:
    """The proxy as the cluster uses it. A context manager that ends its process."""

    def __init__(self, seed: int, errors: IO[bytes] | None = None) -> None:
        self._child = Child("network", "quorate.testing.torture.proxy")
        self._child.start({"seed": seed}, errors=errors)

    def _ask(self, command: str, **fields: Any) -> dict[str, Any]:
        return self._child.ask({"command": command, **fields}, timeout=30.0)

    def open(self, name: str, id: int, address: str) -> str:
        """Return a new address of the proxy for a node that listens at ``address``."""
        proxy_address: str = self._ask("open", name=name, id=id, address=address)["address"]
        return proxy_address

    def set(self, pairs: Iterable[tuple[str, str]], *, breaks: bool = False, **fate: Any) -> None:
        """Set fields of the :class:`Fate` of these (source, target) pairs. ``breaks`` resets their connections."""
        self._ask("set", pairs=list(pairs), fate=fate, breaks=breaks)

    def mend(self, pairs: Iterable[tuple[str, str]] | None = None, *names: str) -> None:
        """Reset the named fields of these pairs, or all fields. None means all pairs."""
        self._ask("mend", pairs=None if pairs is None else list(pairs), names=names or tuple(Fate().__dict__))

    def close(self) -> None:
        """End the process."""
        self._child.stop()

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


if __name__ == "__main__":
    die_with_parent()
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve())
