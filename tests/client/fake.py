"""Fake nodes that answer clients as a test wants. They use the real frames and store nothing."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from node.clusters import free_sockets
from quorate.storage._storage import checksum

KIND_CLIENT, KIND_WELCOME, KIND_ASK, KIND_ANSWER, KIND_NEWS, KIND_REFUSAL = 3, 4, 5, 6, 7, 10
PROPOSE, READ, QUERY, WATCH, AWAIT, RENEW, STATUS, MEMBERS = range(1, 9)
DONE, NO_LEADER, NOT_LEADER, OVERLOADED = 1, 2, 3, 4
CLUSTER = b"cluster of tests"


def frame(kind: int, payload: bytes) -> bytes:
    """Return a frame as csrc/frame.h describes it."""
    front = b"QRT" + bytes([1, kind, 0, 0, 0]) + struct.pack("<I", len(payload))
    back = struct.pack("<Q", 0) + payload
    return front + struct.pack("<I", checksum(front + back)) + back


@dataclass
class Request:
    """A request as it arrived."""

    id: int
    patience_ms: int
    kind: int
    body: bytes


Answer = tuple[int, int, bytes] | None
"""(outcome, index, result), or None for no answer."""


@dataclass
class FakeNode:
    """A server on a free port. ``handler`` returns its answers and runs in one thread per connection.

    ``leadership`` is (leader, term), and ``members`` maps ids to (name, address). ``handler`` gets status requests only
    if ``answers_status`` is false.
    """

    id: int
    leadership: tuple[int, int] = (1, 1)
    cluster: bytes = CLUSTER
    members: dict[int, tuple[str, str]] = field(default_factory=dict)
    handler: Callable[[FakeNode, Request], Answer] = lambda node, ask: (DONE, 7, b"")
    answers_status: bool = True
    refusal: str | None = None
    requests: list[Request] = field(default_factory=list)
    hellos: list[bytes] = field(default_factory=list)
    connections: list[socket.socket] = field(default_factory=list)

    def __post_init__(self) -> None:
        (self.listener,) = free_sockets(1)
        self.port: int = self.listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self._lock = threading.Lock()
        self._stopped = False
        threading.Thread(target=self._accept, args=(self.listener,), daemon=True).start()

    def __enter__(self) -> FakeNode:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Close the listener and all connections."""
        # Closing a socket does not wake a thread that waits in accept().
        with self._lock:
            self._stopped = True
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.cut()

    def restart(self, host: str = "127.0.0.1") -> None:
        """Listen on the same port again, after :meth:`stop`."""
        self._stopped = False
        self.listener = socket.create_server((host, self.port))
        threading.Thread(target=self._accept, args=(self.listener,), daemon=True).start()

    def cut(self) -> None:
        """Close all connections."""
        with self._lock:
            connections, self.connections = self.connections, []
        for connection in connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # its thread closes it, or could read from a reused descriptor

    def announce(self, leader: int, term: int) -> None:
        """Send news of a leader and term on all connections."""
        self.leadership = (leader, term)
        self._broadcast(frame(KIND_NEWS, self._news()))

    def _broadcast(self, data: bytes) -> None:
        with self._lock:
            for connection in self.connections:
                with contextlib.suppress(OSError):
                    connection.sendall(data)

    def _news(self) -> bytes:
        members = self.members or {self.id: (f"n{self.id}", self.address)}
        body = struct.pack("<B16sQQQQH", 1, self.cluster, self.id, *self.leadership, 5, len(members))
        for id, (name, address) in members.items():
            body += (
                struct.pack("<QB", id, len(name)) + name.encode() + bytes([len(address)]) + address.encode() + b"\x01"
            )
        return body

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError, EOFError):
            kind, payload = self._read(connection)
            assert kind == KIND_CLIENT
            self.hellos.append(payload)
            if self.refusal is not None:
                text = self.refusal.encode()
                connection.sendall(frame(KIND_REFUSAL, bytes([1, len(text)]) + text))
                return
            with self._lock:
                if self._stopped:
                    return
                connection.sendall(frame(KIND_WELCOME, self._news()))
                self.connections.append(connection)
            while True:
                kind, payload = self._read(connection)
                assert kind == KIND_ASK
                ask = Request(*struct.unpack_from("<QIB", payload), payload[13:])
                if ask.kind == STATUS and self.answers_status:
                    answer: Answer = (DONE, 0, b"\0\0\0\0")
                else:
                    self.requests.append(ask)
                    answer = self.handler(self, ask)
                if answer is not None:
                    self.answer(connection, ask, *answer)

    def answer(self, connection: socket.socket, ask: Request, outcome: int, index: int, result: bytes) -> None:
        head = struct.pack("<QBQQQ", ask.id, outcome, index, self.leadership[1], self.leadership[0])
        with self._lock:
            connection.sendall(frame(KIND_ANSWER, head + result))

    def _read(self, connection: socket.socket) -> tuple[int, bytes]:
        header = self._read_exactly(connection, 24)
        assert header[:4] == b"QRT\x01"
        payload = self._read_exactly(connection, struct.unpack_from("<I", header, 8)[0])
        assert checksum(header[:12] + header[16:] + payload) == struct.unpack_from("<I", header, 12)[0]
        return header[4], payload

    def _read_exactly(self, connection: socket.socket, count: int) -> bytes:
        data = b""
        while len(data) < count:
            more = connection.recv(count - len(data))
            if not more:
                raise EOFError
            data += more
        return data


def cluster_of_fakes(count: int = 3, **settings: object) -> list[FakeNode]:
    """Return the nodes 1 to ``count``, each of which lists all of them as members."""
    nodes = [FakeNode(number + 1, **settings) for number in range(count)]  # type: ignore[arg-type]
    members = {node.id: (f"n{node.id}", node.address) for node in nodes}
    for node in nodes:
        node.members = members
    return nodes
