"""A cluster member that a test controls: it sends real frames, with the content and at the time that the test chooses.

Each connection between members carries messages in one direction. ``FakeMember.accept`` takes the connection that the
node opens, and ``FakeMember.connect`` opens the one for the messages of the fake member.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from types import TracebackType
from typing import Any

from node.client_wire import FRAME_HEADER, frame
from quorate.engine.addresses import Address
from quorate.node.node import NativeNode, cluster_of
from quorate.raft import Message, decode, encode

KIND_HELLO, KIND_RAFT, KIND_ASK, KIND_ANSWER, KIND_GOODBYE = 1, 2, 5, 6, 11
DONE, NOT_LEADER = 1, 3
CHECKS_HEADERS = 1
"""A bit of the hello."""
MEMBERS_SPEED = 7
MEMBERS_ORIGIN = 3
"""The kind of a request that carries the origin of the sender's cluster."""
INCARNATION = 77
PATIENCE = 20.0
NEWER = 1 << 40
"""The index of a configuration that the node does not have yet and that may have set the fake member's incarnation."""

GOODBYE = frame(KIND_GOODBYE, b"")


class FakeMember:
    """The member ``id`` among ``node``'s first members; its address is that of ``listener``."""

    def __init__(self, node: NativeNode, id: int, listener: socket.socket) -> None:
        self.node, self.id = node, id
        self.cluster = cluster_of(node.first_members)
        listener.settimeout(PATIENCE)
        self._stack = contextlib.ExitStack()
        self._listener = self._stack.enter_context(listener)
        self._data = b""
        self._from_node: socket.socket | None = None
        self._to_node: socket.socket | None = None
        self.term = 0  # the term of the leader that it follows
        self.group = CHECKS_HEADERS  # of its hello
        self.birth = 1  # of its process
        self.speed = (DONE, b"")  # its answer to that question
        self.store_version = 6  # the newest version that it claims to support
        self.origin = b""  # the origin of the cluster that the node sent last

    def __enter__(self) -> FakeMember:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def hello(self) -> bytes:
        """Return the first frame of a connection to the node."""
        numbers = struct.pack("<QQQQ", self.id, INCARNATION, self.node.id, NEWER)
        process = struct.pack("<HIQ", 0, 0, self.birth)  # no endpoint, and no process id that the node would watch
        return frame(KIND_HELLO, b"\x01" + self.cluster + numbers + process, group=self.group)

    def message(self, type: str, **fields: Any) -> bytes:
        """Return a frame with a Raft message."""
        raft_message = Message.make(type, sender=self.id, receiver=self.node.id, incarnation=INCARNATION, **fields)
        return frame(KIND_RAFT, encode(raft_message))

    def connect(self, *frames: bytes) -> socket.socket:
        """Open a connection to the node. The hello and ``frames`` arrive together, so that one turn reads them."""
        address = self.node.first_members[self.node.id][1]
        assert isinstance(address, Address)
        connection = self._stack.enter_context(socket.create_connection((address.host, address.port), timeout=PATIENCE))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(self.hello() + b"".join(frames))
        self._to_node = connection
        return connection

    def send(self, type: str, **fields: Any) -> None:
        """Send a message over the connection that was opened last."""
        assert self._to_node is not None
        self._to_node.sendall(self.message(type, **fields))

    def accept(self) -> None:
        """Accept the node's connection. On a busy machine the node may have given up earlier ones."""
        while True:
            self._from_node = self._stack.enter_context(self._listener.accept()[0])
            self._from_node.settimeout(PATIENCE)
            self._data = b""
            try:
                assert self._frame()[0] == KIND_HELLO
                self._from_node.sendall(self.hello())
            except OSError:
                continue
            return

    def _frame(self) -> tuple[int, bytes]:
        assert self._from_node is not None
        while True:
            if len(self._data) >= FRAME_HEADER:
                size = FRAME_HEADER + int.from_bytes(self._data[8:12], "little")
                if len(self._data) >= size:
                    whole, self._data = self._data[:size], self._data[size:]
                    return whole[4], whole[FRAME_HEADER:]
            more = self._from_node.recv(1 << 16)
            if not more:
                raise ConnectionResetError("the node ended its connection")
            self._data += more

    def follow_once(self) -> bool:
        """Answer the next frame as a healthy follower does; return whether it asked for the store version."""
        kind, body = self._frame()
        if kind == KIND_ASK:
            assert self._to_node is not None
            if body[13:14] == bytes([MEMBERS_ORIGIN]):
                self.origin = body[14:]
                return False
            asks_speed = body[13:14] == bytes([MEMBERS_SPEED])
            outcome, result = self.speed if asks_speed else (DONE, b"QVER" + bytes([self.store_version]))
            self._to_node.sendall(frame(KIND_ANSWER, body[:8] + bytes([outcome]) + bytes(24) + result))
            return not asks_speed
        message = decode(body)
        assert isinstance(message, Message)
        if message.type == "RequestVote":
            self.send("RequestVoteResponse", term=message.term, granted=True, pre_vote=message.pre_vote)
        elif message.type == "AppendEntries":
            last = message.prev_log_index + len(message.entries)
            self.send("AppendEntriesResponse", term=message.term, success=True, match_index=last, round=message.round)
            self.term = message.term
        elif message.type == "Heartbeat":
            self.send("HeartbeatResponse", term=message.term, round=message.round)
        return False

    def receive(self, type: str) -> Message:
        """Return the next message of a type, and skip messages of other types."""
        while True:
            kind, body = self._frame()
            if kind == KIND_RAFT:
                decoded = decode(body)
                assert isinstance(decoded, Message)
                if decoded.type == type:
                    return decoded
