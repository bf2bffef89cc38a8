"""gRPC over one HTTP/2 connection: requests and streams, with callbacks for the answers.

This file does not depend on any service. Each connection has a thread that does all its work. So it needs no locks, and
it works with signal handlers and forked children. The package grpcio is not used because it can crash forked children,
and the package h2 because it took half of the processor time of a request.

Nothing is ever sent twice. The error of a failed request says whether the server may have seen it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import socket
import ssl
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, final
from urllib.parse import unquote

from quorate._process.inherited import DaemonThread, block_sigpipe, rest_if_forked
from quorate.backends.etcd import http2_frames as http2
from quorate.backends.etcd.http2_frames import frame
from quorate.engine.handshakes import start_tls
from quorate.engine.slot import Slot

__all__ = ["Call", "Http2Connection", "Status"]

CONNECT_SECONDS: Final = 5.0
WINDOW_BYTES: Final = 1 << 30
"""The bytes that the server may send before the client acknowledges them."""
READ_BYTES: Final = 1 << 18
PONG_MILLISECONDS: Final = 200
"""How long the answer to a ping waits for a request, to be sent with it. etcd sends a ping for each request."""
HEADER_BYTES: Final = 1 << 16
"""The longest header block that the client accepts."""
STREAMS: Final = 1 << 30
"""The maximum number of requests on one connection, because stream numbers are odd and below 2**31."""

_log = logging.getLogger("quorate.backends")


@final
class Status(Exception):
    """A failed call, with the status code of gRPC and the message of the server.

    ``unsent``: it is certain that the server has not seen the call.
    """

    def __init__(self, code: int, details: str, *, unsent: bool = False) -> None:
        super().__init__(details)
        self.code = code
        self.details = details
        self.unsent = unsent


UNAVAILABLE: Final = 14

OnMessage = Callable[[bytes], None]
OnEnd = Callable[["Status | None"], None]


@final
class Call:
    """A request with its answer, or a stream of both. Its callbacks run in the thread of the connection.

    ``on_message`` is called with each message, and ``on_end`` once, with an error or None.
    """

    def __init__(self, connection: Http2Connection, path: bytes, on_message: OnMessage, on_end: OnEnd) -> None:
        self.path: Final = path
        self.number = 0  # the number of its stream, or 0 before it was sent
        self.window = 0  # the bytes that the server accepts in this stream
        self.unacknowledged = 0  # received bytes that the client has not acknowledged
        self.unsent = bytearray()  # bytes that exceed the window
        self.closes = False  # whether the stream ends after them
        self._connection = connection
        self._on_message = on_message
        self._on_end = on_end
        self._read = bytearray()
        self._over = Slot(True)

    def send(self, message: bytes, *, last: bool = False) -> None:
        """Send a message. Any thread may call it."""
        self._connection.send(self, b"\0" + struct.pack(">I", len(message)) + message, last)

    def finish(self) -> None:
        """Tell the server that no more messages follow."""
        self._connection.send(self, b"", True)

    def take(self, data: bytes) -> None:
        """Handle received bytes."""
        read = self._read
        read += data
        while len(read) >= 5:
            length = int.from_bytes(read[1:5], "big") + 5
            if len(read) < length:
                break
            message = bytes(read[5:length])
            del read[:length]
            self._on_message(message)

    def end(self, status: Status | None) -> None:
        """End the call. Only the first call of this method counts."""
        if self._over.take():
            self._on_end(status)


type Task = tuple[Call, bytes, bool] | Callable[[], Any]


@final
class Http2Connection:
    """A connection and its thread. Any thread may call the methods, and only `close` blocks.

    ``on_failure`` is called once with the reason if the connection ends without `close`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        context: ssl.SSLContext | None,
        headers: Iterable[tuple[bytes, bytes]],
        on_failure: Callable[[str], None],
    ) -> None:
        self._headers = list(headers)
        self._blocks: dict[bytes, bytes] = {}  # encoded headers of calls, by path
        self._host = host
        self._port = port
        self._context = context
        self._on_failure = on_failure
        self._process = os.getpid()
        self._ending = False
        self._over = False
        self._why = "closed"
        self._tasks: deque[Task] = deque()
        self._calls: dict[int, Call] = {}
        self._blocked: dict[int, Call] = {}  # calls that wait for a larger window
        self._late: deque[tuple[Call, bytes, bool]] = deque()  # calls to start when the server allows more
        self._calls_max = STREAMS
        self._next = 1  # the number of the next stream
        self._window = http2.FIRST_WINDOW_BYTES  # the bytes that the server accepts in all streams
        self._first_window = http2.FIRST_WINDOW_BYTES  # the initial window of a new stream
        self._unacknowledged = 0  # received bytes that the client has not acknowledged
        self._out = bytearray()
        self._pongs = bytearray()  # answers to pings, sent with the next request or after PONG_MILLISECONDS
        self._in = bytearray()
        self._block = bytearray()  # incomplete headers
        self._is_last = False  # whether the stream ends with them
        self._awake, self._alarm = socket.socketpair()
        self._awake.setblocking(False)
        self._alarm.setblocking(False)
        self._asleep: Slot[bool] = Slot()  # holds a value while the thread waits
        self._thread = DaemonThread(self._work, "quorate-http2")
        self._thread.start()

    def add_header(self, name: bytes, value: bytes) -> None:
        """Send a header with each call from now on."""
        self._headers.append((name, value))
        self._blocks = {}

    def call(self, path: bytes, on_message: OnMessage, on_end: OnEnd) -> Call:
        """Create a call. Its first message opens the stream."""
        return Call(self, path, on_message, on_end)

    def send(self, call: Call, data: bytes, last: bool) -> None:
        """Send data of a call."""
        self._do((call, data, last))

    def soon(self, task: Callable[[], Any]) -> None:
        """Run a callback in the connection's thread, or in the current thread if the connection has ended."""
        if self._thread is threading.current_thread():
            task()
        else:
            self._do(task)

    def _do(self, task: Task) -> None:
        self._tasks.append(task)
        if self._over:
            self._drop()
        else:
            self._wake()

    def close(self, timeout: float) -> None:
        """End the connection and wait for its thread. Open calls fail, and no callback runs after that."""
        self._ending = True
        self._wake()
        if self._thread is not threading.current_thread():
            self._thread.join(timeout)

    def _wake(self) -> None:
        try:
            if self._asleep.take():
                self._alarm.send(b"\0")
        except OSError:
            pass  # the connection has ended
        except BaseException:  # such as Ctrl-C; once the value is taken, no later call would wake the thread
            with contextlib.suppress(OSError):
                self._alarm.send(b"\0")
            raise

    # In the thread of the connection

    def _work(self) -> None:
        block_sigpipe()
        why = self._why
        try:
            self._serve()
        except ssl.SSLError as error:
            why = f"TLS: {error}"
        except OSError as error:
            why = str(error) or type(error).__name__
        except Exception as error:
            _log.exception("a connection has failed")
            why = repr(error)
        self._why = why
        self._over = True
        self._awake.close()
        self._alarm.close()
        lost = Status(UNAVAILABLE, f"the connection has ended: {why}")
        for call in list(self._calls.values()):
            call.end(lost)
        self._calls.clear()
        self._tasks.extend(self._late)
        self._drop()
        if not self._ending:
            self._on_failure(why)

    def _drop(self) -> None:
        """Run the remaining tasks, and fail the calls that were never sent."""
        while self._tasks:
            try:
                task = self._tasks.popleft()
            except IndexError:
                break
            if not isinstance(task, tuple):
                task()
            elif not task[0].number:
                task[0].end(Status(UNAVAILABLE, f"there is no connection: {self._why}", unsent=True))

    def _serve(self) -> None:
        try:
            sock = self._connect()
        finally:
            rest_if_forked(self._process)
        try:
            settings = {http2.HEADER_TABLE_SIZE: 0, http2.ENABLE_PUSH: 0, http2.INITIAL_WINDOW_SIZE: WINDOW_BYTES}
            self._out += http2.PREFACE + http2.settings_frame(settings)
            self._enlarge_window(0, WINDOW_BYTES)
            self._exchange(sock)
        finally:
            sock.close()

    def _connect(self) -> socket.socket:
        sock = socket.create_connection((self._host, self._port), CONNECT_SECONDS)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._context is not None:
                sock = start_tls(self._context, sock, self._host)
            sock.setblocking(False)
        except BaseException:
            sock.close()
            raise
        return sock

    def _exchange(self, sock: socket.socket) -> None:
        """Send and receive until the connection ends."""
        waiting = select.poll()
        waiting.register(self._awake, select.POLLIN)
        waiting.register(sock, select.POLLIN)
        writes = False
        while not self._ending:
            while self._tasks:
                task = self._tasks.popleft()
                if isinstance(task, tuple):
                    self._begin(*task)
                else:
                    task()
            if self._out:
                self._out += self._pongs
                self._pongs.clear()
            blocked = not self._flush(sock)
            if blocked != writes:
                writes = blocked
                waiting.modify(sock, select.POLLIN | (select.POLLOUT if writes else 0))
            if not (isinstance(sock, ssl.SSLSocket) and sock.pending()):
                self._asleep.put(True)
                if self._tasks or self._ending:
                    self._asleep.take()
                    continue
                ready = waiting.poll(PONG_MILLISECONDS if self._pongs else None)
                rest_if_forked(self._process)
                self._asleep.take()
                if not ready:
                    self._out += self._pongs
                    self._pongs.clear()
                    continue
                if any(descriptor == self._awake.fileno() for descriptor, _ in ready):
                    self._awake.recv(64)
                    if len(ready) == 1:
                        continue
            try:
                data = sock.recv(READ_BYTES)
            except BlockingIOError, ssl.SSLWantReadError:
                continue
            if not data:
                raise ConnectionResetError("the server has closed it")
            if not self._in and data.startswith(b"HTTP/1"):
                raise ConnectionResetError("the server speaks HTTP/1.1, not gRPC")
            self._in += data
            for received in http2.frames_in(self._in):
                self._handle(*received)

    def _flush(self, sock: socket.socket) -> bool:
        """Write the pending output. Return whether all of it was written."""
        try:
            while self._out:
                del self._out[: sock.send(self._out)]
        except BlockingIOError, ssl.SSLWantWriteError:
            return False
        return True

    def _begin(self, call: Call, data: bytes, last: bool) -> None:
        """Send a message, or the part that the server accepts now."""
        if not call.number:
            if len(self._calls) >= self._calls_max:
                self._late.append((call, data, last))
                return
            if self._next >= 2 * STREAMS:
                raise ConnectionResetError("it has used all stream ids of HTTP/2")
            call.number, call.window = self._next, self._first_window
            self._next += 2
            self._calls[call.number] = call
            self._out += frame(http2.HEADERS, http2.END_HEADERS, call.number, self._headers_of(call))
        elif call.number not in self._calls:
            return  # the call has ended meanwhile
        call.unsent += data
        call.closes = last
        if last and not call.unsent:
            self._out += frame(http2.DATA, http2.END_STREAM, call.number, b"")
        self._continue(call)

    def _headers_of(self, call: Call) -> bytes:
        blocks = self._blocks
        block = blocks.get(call.path)
        if block is None:
            block = blocks[call.path] = http2.encode_headers(
                [
                    (b":method", b"POST"),
                    (b":scheme", b"http" if self._context is None else b"https"),
                    (b":path", call.path),
                    (b":authority", self._host.encode()),
                    (b"te", b"trailers"),
                    (b"content-type", b"application/grpc"),
                    *self._headers,
                ]
            )
        return block

    def _continue(self, call: Call) -> None:
        while call.unsent:
            room = min(self._window, call.window, http2.FRAME_BYTES)
            if room <= 0:
                self._blocked[call.number] = call
                return
            part = bytes(call.unsent[:room])
            del call.unsent[:room]
            self._window -= len(part)
            call.window -= len(part)
            is_last = call.closes and not call.unsent
            self._out += frame(http2.DATA, http2.END_STREAM if is_last else 0, call.number, part)
        self._blocked.pop(call.number, None)

    def _continue_all(self) -> None:
        """Continue all calls after the server has enlarged a window."""
        for call in list(self._blocked.values()):
            self._continue(call)

    def _enlarge_window(self, number: int, size: int) -> None:
        """Allow the server to send more bytes in a stream, or in all streams for 0."""
        self._out += frame(http2.WINDOW_UPDATE, 0, number, size.to_bytes(4, "big"))

    def _handle(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Handle a frame. Frames of other kinds do not concern this client."""
        if kind == http2.DATA:
            self._handle_data(number, flags, payload)
        elif kind in (http2.HEADERS, http2.CONTINUATION):
            if kind == http2.HEADERS:
                self._is_last = bool(flags & http2.END_STREAM)
                payload = http2.content_of(flags, payload)
            self._block += payload
            if flags & http2.END_HEADERS:
                block = bytes(self._block)
                self._block.clear()
                self._read_status(number, http2.headers_of(block))
                if self._is_last:
                    self._end(number, Status(UNAVAILABLE, "the server ended a call without a status"))
            elif len(self._block) > HEADER_BYTES:
                raise ConnectionResetError("the server's headers do not end")
        elif kind == http2.PING:
            if not flags & http2.ACK:
                self._pongs += frame(http2.PING, http2.ACK, 0, payload)
        elif kind == http2.WINDOW_UPDATE:
            more = int.from_bytes(payload, "big")
            if number == 0:
                self._window += more
            elif number in self._calls:
                self._calls[number].window += more
            self._continue_all()
        elif kind == http2.SETTINGS:
            if not flags & http2.ACK:
                self._apply_settings(http2.settings_in(payload))
        elif kind == http2.RST_STREAM:
            refused = int.from_bytes(payload, "big") == http2.REFUSED_STREAM
            self._end(number, Status(UNAVAILABLE, "the server has reset a call", unsent=refused))
        elif kind == http2.GOAWAY:
            last = int.from_bytes(payload[:4], "big")
            self._calls_max = 0  # so that no waiting call starts
            for unseen in [stream for stream in self._calls if stream > last]:
                self._end(unseen, Status(UNAVAILABLE, "the server is going away", unsent=True))
            raise ConnectionResetError("the server is going away")

    def _handle_data(self, number: int, flags: int, payload: bytes) -> None:
        """Handle a part of an answer. Acknowledge it when half of the window was read."""
        self._unacknowledged += len(payload)
        if self._unacknowledged > WINDOW_BYTES // 2:
            self._enlarge_window(0, self._unacknowledged)
            self._unacknowledged = 0
        call = self._calls.get(number)
        if call is None:
            return
        call.unacknowledged += len(payload)
        if call.unacknowledged > WINDOW_BYTES // 2:
            self._enlarge_window(number, call.unacknowledged)
            call.unacknowledged = 0
        call.take(http2.content_of(flags & http2.PADDED, payload))
        if flags & http2.END_STREAM:
            self._end(number, Status(UNAVAILABLE, "the server ended a call without a status"))

    def _apply_settings(self, settings: dict[int, int]) -> None:
        """Apply the server's settings."""
        self._calls_max = settings.get(http2.MAX_CONCURRENT_STREAMS, self._calls_max)
        window = settings.get(http2.INITIAL_WINDOW_SIZE, self._first_window)
        for call in self._calls.values():
            call.window += window - self._first_window
        self._first_window = window
        self._out += frame(http2.SETTINGS, http2.ACK, 0, b"")
        self._continue_all()

    def _read_status(self, number: int, headers: dict[bytes, bytes]) -> None:
        """End a call if the headers have its status."""
        code = headers.get(b"grpc-status")
        if code is not None:
            details = unquote(headers.get(b"grpc-message", b"").decode("ascii", "replace"))
            self._end(number, Status(int(code), details) if int(code) else None)
        elif headers.get(b":status", b"200") != b"200":
            self._end(number, Status(UNAVAILABLE, f"this is not a gRPC server: HTTP {headers[b':status'].decode()}"))

    def _end(self, number: int, status: Status | None) -> None:
        self._blocked.pop(number, None)
        call = self._calls.pop(number, None)
        if call is not None:
            call.end(status)
            while self._late and (self._late[0][0].number or len(self._calls) < self._calls_max):
                self._begin(*self._late.popleft())
