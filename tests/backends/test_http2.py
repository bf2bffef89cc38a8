"""The HTTP/2 client against a server that uses h2, in cases that etcd seldom causes."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from quorate.backends.etcd.http2 import Http2Connection, Status

config = pytest.importorskip("h2.config")
from h2 import events  # noqa: E402
from h2.connection import ConnectionState, H2Connection  # noqa: E402
from h2.errors import ErrorCodes  # noqa: E402
from h2.settings import SettingCodes  # noqa: E402

PATIENCE = 20.0


class Server:
    """Serves one connection in a thread. Echoes each complete message, unless ``answer`` is given."""

    def __init__(self, settings: dict[Any, int], answer: Callable[[Server, int, bytes], None] | None = None) -> None:
        self.protocol = H2Connection(config.H2Configuration(client_side=False))
        self.settings = settings
        self.answer = answer or (lambda server, number, message: server.send(number, message))
        self.received: dict[int, bytes] = {}
        self.streams_max = 0  # the most streams open at the same time
        self.unsent: dict[int, bytes] = {}
        self.pongs: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.thread = threading.Thread(target=self.serve)
        self.thread.start()

    def serve(self) -> None:
        connected, _ = self.listener.accept()
        with connected, contextlib.suppress(ConnectionError):  # the client may close it at any time
            self.protocol.initiate_connection()
            self.protocol.update_settings(self.settings)
            connected.sendall(self.protocol.data_to_send())
            while data := connected.recv(65536):
                if self.protocol.state_machine.state is ConnectionState.CLOSED:
                    continue  # the server is leaving, and h2 refuses all further messages of the client
                for event in self.protocol.receive_data(data):
                    self.handle(event)
                self.go_on()
                connected.sendall(self.protocol.data_to_send())

    def handle(self, event: Any) -> None:
        if isinstance(event, events.RequestReceived):
            assert dict(event.headers)[b"te"] == b"trailers"
            self.received[event.stream_id] = b""
            self.streams_max = max(self.streams_max, len(self.received))
        elif isinstance(event, events.DataReceived):
            self.received[event.stream_id] += event.data
            self.protocol.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.PingAckReceived):
            self.pongs.put(event.ping_data)
        elif isinstance(event, events.StreamEnded):
            self.answer(self, event.stream_id, self.received[event.stream_id])
            del self.received[event.stream_id]

    def send_headers(self, number: int) -> None:
        self.protocol.send_headers(number, [(b":status", b"200"), (b"content-type", b"application/grpc")])

    def send(self, number: int, message: bytes) -> None:
        self.send_headers(number)
        self.unsent[number] = message

    def go_on(self) -> None:
        """Send as much of the answers as the client's window allows, with some padding."""
        for number, message in list(self.unsent.items()):
            while message and (room := self.protocol.local_flow_control_window(number)) > 20:
                part = message[: min(room, self.protocol.max_outbound_frame_size) - 20]
                self.protocol.send_data(number, part, pad_length=7)
                message = message[len(part) :]
            self.unsent[number] = message
            if not message:
                self.end(number, 0, "")
                del self.unsent[number]

    def end(self, number: int, code: int, details: str) -> None:
        trailers = [(b"grpc-status", b"%d" % code), (b"grpc-message", details.encode())]
        self.protocol.send_headers(number, trailers, end_stream=True)


class Client:
    """Calls whose answers arrive in a queue: (message or None, status)."""

    def __init__(self, port: int) -> None:
        self.broke: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.connection = Http2Connection("127.0.0.1", port, None, [(b"hasleader", b"true")], self.broke.put)

    def ask(self, message: bytes) -> queue.SimpleQueue[Any]:
        answers: queue.SimpleQueue[Any] = queue.SimpleQueue()
        heard: list[bytes] = []
        call = self.connection.call(b"/any", heard.append, lambda status: answers.put((heard, status)))
        call.send(message, last=True)
        return answers


@pytest.fixture
def connect() -> Iterator[Callable[..., tuple[Server, Client]]]:
    """``connect(settings, answer)`` returns a server and its client."""
    pairs = []

    def get(settings: dict[Any, int], answer: Any = None) -> tuple[Server, Client]:
        server = Server(settings, answer)
        client = Client(server.port)
        pairs.append((server, client))
        return server, client

    yield get
    for server, client in pairs:
        client.connection.close(PATIENCE)
        server.thread.join(PATIENCE)
        server.listener.close()


def test_long_messages_pass_through_a_small_window(connect: Any) -> None:
    _, client = connect({SettingCodes.INITIAL_WINDOW_SIZE: 5000})
    message = b"HTTP/1" * 60_000  # no part of it is a valid answer in HTTP/1
    asked = [client.ask(message) for _ in range(3)]
    for answers in asked:
        assert answers.get(timeout=PATIENCE) == ([message], None)


def test_number_of_open_calls_respects_the_servers_limit(connect: Any) -> None:
    server, client = connect({SettingCodes.MAX_CONCURRENT_STREAMS: 2})
    assert client.ask(b"first").get(timeout=PATIENCE) == ([b"first"], None)  # the settings have arrived
    asked = [client.ask(b"%d" % number) for number in range(20)]
    for number, answers in enumerate(asked):
        assert answers.get(timeout=PATIENCE) == ([b"%d" % number], None)
    assert server.streams_max <= 2


def test_ping_is_answered_without_other_traffic(connect: Any) -> None:
    def ping(server: Server, number: int, message: bytes) -> None:
        server.protocol.ping(message[-8:])
        server.send(number, message)

    server, client = connect({}, ping)
    assert client.ask(b"are you there").get(timeout=PATIENCE)[1] is None
    assert server.pongs.get(timeout=PATIENCE) == b"ou there"


def test_error_text_may_need_several_frames(connect: Any) -> None:
    details = "too much, " * 3000 + "at once"

    def refuse(server: Server, number: int, _: bytes) -> None:
        server.send_headers(number)
        server.end(number, 8, details)

    _, client = connect({}, refuse)
    _, status = client.ask(b"question").get(timeout=PATIENCE)
    assert isinstance(status, Status)
    assert (status.code, status.details, status.unsent) == (8, details, False)


def test_refused_call_is_reported_as_unsent(connect: Any) -> None:
    def refuse(server: Server, number: int, message: bytes) -> None:
        code = ErrorCodes.REFUSED_STREAM if message.endswith(b"refused") else ErrorCodes.INTERNAL_ERROR
        server.protocol.reset_stream(number, code)

    _, client = connect({}, refuse)
    assert client.ask(b"refused").get(timeout=PATIENCE)[1].unsent
    assert not client.ask(b"begun").get(timeout=PATIENCE)[1].unsent


def test_calls_that_a_leaving_server_did_not_see_are_reported_as_unsent(connect: Any) -> None:
    def leave(server: Server, number: int, _: bytes) -> None:
        if number > 1:
            server.protocol.close_connection(last_stream_id=1)

    _, client = connect({}, leave)
    seen = client.ask(b"seen")
    unseen = client.ask(b"unseen")
    assert unseen.get(timeout=PATIENCE)[1].unsent
    assert not seen.get(timeout=PATIENCE)[1].unsent
    assert "going away" in client.broke.get(timeout=PATIENCE)
