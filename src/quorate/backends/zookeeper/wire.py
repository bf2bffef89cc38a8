"""Connections to ZooKeeper: how kazoo runs here.

kazoo passes each answer through two more threads, and waits for one server as long as a session lives. The handler of
this file runs everything in the thread of the connection, and leaves time to try other servers.
"""

from __future__ import annotations

import logging
import os
import re
import select
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from kazoo.exceptions import EXCEPTIONS, ZookeeperError
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.serialization import (
    Create,
    GetChildren,
    GetData,
    Transaction,
    int_struct,
    multiheader_struct,
    stat_struct,
    write_string,
)
from kazoo.protocol.states import EVENT_TYPE_MAP, KeeperState, WatchedEvent, ZnodeStat

from quorate._process.inherited import block_sigpipe, rest_if_forked
from quorate._process.system import HAS_EVENTFD
from quorate.engine.handshakes import start_tls

__all__ = [
    "AddTreeWatch", "CreateContainer", "EncodedTransaction", "GetEphemerals", "Handler", "ListNames", "MultiRead",
    "RemoveWatches", "decode_event",
]  # fmt: skip

READ_BYTES: Final = 1 << 14
HEADER_BYTES: Final = 8
ANY_WATCH: Final = 3
PERSISTENT_RECURSIVE: Final = 1
NO_WATCHER: Final = -121
EVENT_XID: Final = -1

_FRAME: Final = struct.Struct("!iiqi")  # the length of the rest, xid, zxid, error
_EVENT: Final = struct.Struct("!iii")  # type, state, the length of the path
_READ_RESULT: Final = struct.Struct("!iBii")  # type, whether it is the end, error, the length of the value
_NAME: Final = re.compile("....([^\\0]*)", re.DOTALL)
"""Matches a name after its 4-byte length. No name contains a zero byte, and the next length begins with a zero byte."""

_log = logging.getLogger("quorate.backends")


def decode_event(buffer: bytes, offset: int) -> WatchedEvent:
    """Decode the notification of a watch."""
    kind, _, length = _EVENT.unpack_from(buffer, offset)
    offset += _EVENT.size
    return WatchedEvent(EVENT_TYPE_MAP.get(kind), KeeperState.CONNECTED, buffer[offset : offset + length].decode())


class _DirectQueue:
    """Replaces kazoo's queues. It runs each callback at once."""

    def put(self, call: Callable[[], Any]) -> None:
        try:
            call()
        except Exception:
            _log.exception("an answer of ZooKeeper could not be handled")


@final
class _WakeCounter:
    """Wakes the thread of a connection once for each call of :meth:`send`.

    kazoo uses a pair of sockets, which can become full and block that thread forever.
    """

    def __init__(self) -> None:
        self._counter = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def send(self, _: bytes) -> None:
        os.eventfd_write(self._counter, 1)

    def recv(self, _: int) -> None:
        os.eventfd_read(self._counter)

    def fileno(self) -> int:
        return self._counter

    def close(self) -> None:
        counter, self._counter = self._counter, -1
        if counter != -1:
            os.close(counter)


@final
class _Socket:
    """A connected socket with a buffer, because kazoo reads the length of each answer separately."""

    def __init__(self, connected: Any) -> None:
        self.fileno = connected.fileno
        self.send = connected.send
        self._connected = connected
        self._decrypted = connected.pending if isinstance(connected, ssl.SSLSocket) else int  # int() is 0
        self._received = b""
        self.received_at = 0.0  # when bytes last arrived, so that a slow, large answer does not count as silence

    def recv(self, size: int) -> bytes:
        if not (received := self._received):
            received, self.received_at = self._connected.recv(max(size, READ_BYTES)), time.monotonic()
        self._received = received[size:]
        return received[:size]

    def take_events(self) -> list[WatchedEvent]:
        """Remove and return the watch events at the front of the buffer. kazoo would poll the socket once per event."""
        events, received, at = [], self._received, 0
        while at + _FRAME.size <= len(received):
            length, xid, _, _ = _FRAME.unpack_from(received, at)
            end = at + int_struct.size + length
            if xid != EVENT_XID or end > len(received):
                break
            events.append(decode_event(received, at + _FRAME.size))
            at = end
        self._received = received[at:]
        return events

    def pending(self) -> int:
        """Return the number of buffered bytes. kazoo and :meth:`Handler.select` need it."""
        return len(self._received) or self._decrypted()

    def has_unread_bytes(self) -> bool:
        """Return whether the socket has data that the connection's thread has not read yet. Thread-safe."""
        poll = select.poll()
        poll.register(self, select.POLLIN)
        return bool(poll.poll(0) or self._received)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connected, name)


@final
class Handler(SequentialThreadingHandler):  # type: ignore[misc]
    """Runs callbacks in the thread of the connection.

    This saves two threads and a thread switch for each request, and keeps the order of watch events and answers.
    """

    def __init__(self, servers: int, context: ssl.SSLContext | None) -> None:
        super().__init__()
        self.callback_queue = self.completion_queue = _DirectQueue()
        self._servers = servers
        self._context = context
        self._process = os.getpid()
        self.trouble = ""  # why there is no connection, for users
        self.thread = 0  # the identifier of the connection's thread
        self.calls: Final[deque[Callable[[], Any]]] = deque()  # calls to make in that thread

    def select(self, reads: list[Any], writes: list[Any], errors: list[Any], timeout: float) -> tuple[list[Any], ...]:
        """Wait in the connection's thread, then make the calls of other threads."""
        self.thread = threading.get_ident()
        poll = select.poll()
        for source in reads:
            if isinstance(source, _Socket) and source.pending():
                timeout = 0
            poll.register(source, select.POLLIN)
        for target in writes:
            poll.register(target, select.POLLOUT)
        ready = [descriptor for descriptor, _ in poll.poll(max(timeout, 0) * 1000)]
        rest_if_forked(self._process)
        self.make_calls()
        return (
            [
                source
                for source in reads
                if source.fileno() in ready or (isinstance(source, _Socket) and source.pending())
            ],
            [target for target in writes if target.fileno() in ready],
            [],
        )

    def make_calls(self) -> None:
        while True:
            try:
                call = self.calls.popleft()
            except IndexError:
                return
            call()

    def create_socket_pair(self) -> Any:
        if HAS_EVENTFD:
            counter = _WakeCounter()
            return counter, counter
        return super().create_socket_pair()

    def create_connection(self, address: tuple[str, int], timeout: float, hostname: str = "", **_: Any) -> Any:
        """Connect to a server, but leave time to try others. kazoo would wait for one as long as a session lives."""
        try:
            return _Socket(self.connect(address, timeout / (2 * self._servers), hostname))
        except Exception as error:
            self.trouble = f"{address[0]}:{address[1]}: {error}"
            raise

    def connect(self, address: tuple[str, int], timeout: float, hostname: str) -> Any:
        """Return a socket that is connected to a server.

        kazoo's own TLS ignores a certificate whose key is in the same file, and leaks the sockets of failed attempts.
        """
        block_sigpipe()  # the calling thread is kazoo's or ours, and will write to this socket
        rest_if_forked(self._process)
        try:
            connected = super().create_connection(address, timeout=timeout)
        finally:
            rest_if_forked(self._process)
        if self._context is None:
            return connected
        return start_tls(self._context, connected, hostname or address[0])

    def start(self) -> None:
        self._running = True

    def stop(self) -> None:
        self._running = False


class CreateContainer(Create):  # type: ignore[misc]
    """Creates a directory that ZooKeeper deletes when it is empty. kazoo has no such request."""

    type = 19


class EncodedTransaction(Transaction):  # type: ignore[misc]
    """A transaction that is encoded at once, so that its size is known before it is sent."""

    def __init__(self, operations: list[Any]) -> None:
        self._encoded: bytes = super().serialize()
        self.size: Final = HEADER_BYTES + len(self._encoded)

    def serialize(self) -> bytes:
        return self._encoded


class GetEphemerals:
    """Lists the paths of all nodes of the session. kazoo has no such request."""

    type = 103
    deserialize = GetChildren.deserialize

    def serialize(self) -> bytes:
        return bytes(write_string("/"))


class ListNames(GetChildren):  # type: ignore[misc]
    """Lists a directory several times faster than kazoo. It garbles non-ASCII names, which Quorate never creates."""

    def deserialize(self, answer: bytes, offset: int) -> list[str]:
        return _NAME.findall(answer.decode("latin-1"), offset + int_struct.size)


class MultiRead:
    """Reads several nodes. The answer has (value, status) or an error for each path. kazoo has no such request."""

    type = 22

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths

    def serialize(self) -> bytes:
        header = multiheader_struct.pack(GetData.type, False, -1)
        reads = [header + write_string(path) + b"\0" for path in self._paths]  # the zero means no watch
        return b"".join([*reads, multiheader_struct.pack(-1, True, -1)])

    def deserialize(self, answer: bytes, offset: int) -> dict[str, Any]:
        results = {}
        for path in self._paths:
            _, _, error, length = _READ_RESULT.unpack_from(answer, offset)
            offset += _READ_RESULT.size
            if error:
                results[path] = EXCEPTIONS[error]()
            else:
                end = offset + max(length, 0)  # -1 means no value
                results[path] = answer[offset:end], ZnodeStat._make(stat_struct.unpack_from(answer, end))
                offset = end + stat_struct.size
        return results


class AddTreeWatch:
    """Sets a persistent watch on a node and on all nodes below it. kazoo has no such request."""

    type = 106

    def __init__(self, path: str) -> None:
        self._path = path

    def serialize(self) -> bytes:
        return bytes(write_string(self._path) + int_struct.pack(PERSISTENT_RECURSIVE))

    def deserialize(self, answer: bytes, offset: int) -> None:
        """Do nothing: any error is in the header of the answer."""


class RemoveWatches:
    """Removes the watches of the connection from a node. kazoo has no such request."""

    type = 18

    def __init__(self, path: str) -> None:
        self._path = path

    def serialize(self) -> bytes:
        return bytes(write_string(self._path) + int_struct.pack(ANY_WATCH))

    def deserialize(self, answer: bytes, offset: int) -> None:
        """The answer is empty."""


# kazoo's thread dies on an unknown error code. NO_WATCHER only means that the watch to remove has just fired.
EXCEPTIONS.setdefault(NO_WATCHER, ZookeeperError)
