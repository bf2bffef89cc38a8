"""Liveness, readiness and metrics of a node over HTTP, for orchestrators and Prometheus. Read-only.

    /live     200 while the node's thread runs: restarting the process helps only if it does not
    /ready    200 if this node knows a leader and has applied everything acknowledged before; needs a quorum
    /metrics  Prometheus text; 501 without prometheus-client

The server uses a node only through three functions, one for each path.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import selectors
import socket
import threading
import time
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler
from types import TracebackType
from typing import Any, Final, final

from quorate._process.inherited import block_sigpipe
from quorate.engine.addresses import Address, listen_on, parse_address
from quorate.errors import ConfigError, QuorateError
from quorate.node.reports.metrics import CONTENT_TYPE, metrics_text
from quorate.storage.descriptors import socket_above_standard

__all__ = ["Health"]

THREADS_MAX: Final = 16
"""Requests that are answered at once. The connection of one more is closed."""
WAITING_MAX: Final = 64
"""Connections whose request has not arrived. One more closes the one that has waited longest."""
REQUEST_BYTES_MAX: Final = 32 * 1024
PATIENCE_SECONDS: Final = 5.0
"""How long a whole request may take to arrive, and its answer to leave."""
POLL_SECONDS: Final = 0.2
READY_SECONDS: Final = 1.0
"""How long a quorum may take to answer."""


@final
class Health:
    """A small HTTP server in a thread of its own; a context manager.

    * ``address``: ``host:port`` or ``unix:/path``. With port 0 the system chooses a port, and :attr:`address` has it.
    * ``live()`` returns whether the node runs. ``ready(timeout)`` returns, or raises an error that says why not.
      ``status()`` returns the numbers for the metrics, unless ``metrics()`` returns the whole text.

    Raises ConfigError if the address is in use or not one of this host.
    """

    def __init__(
        self,
        address: str,
        *,
        live: Callable[[], bool],
        ready: Callable[[float], object],
        status: Callable[[], Mapping[str, Any]] = dict,
        metrics: Callable[[], bytes] | None = None,
    ) -> None:
        where = parse_address(address, any_port=True)
        self._socket = listen_on(where, insecure=True)
        self.live: Final = live
        self.ready: Final = ready
        self.metrics: Final = metrics or (lambda: metrics_text([status()]))
        self.address: Final = str(Address(where.host, self._socket.getsockname()[1]) if where.is_any_port else where)
        self._server = _Server(self, self._socket)
        self._thread = threading.Thread(target=self._server.run, name="quorate-http", daemon=True)

    def __enter__(self) -> Health:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.stopping.set()
        self._thread.join()

    def __repr__(self) -> str:
        return f"Health({self.address!r}, {'live' if self.live() else 'not live'})"


class _Server:
    """Collects requests in one thread, so that an idle connection costs no thread and delays no probe."""

    def __init__(self, health: Health, listener: socket.socket) -> None:
        self.stopping = threading.Event()
        self._health = health
        self._listener = listener
        self._selector = selectors.PollSelector()
        self._waiting: dict[socket.socket, tuple[float, bytearray]] = {}
        """The deadline of each connection and what it has sent, the oldest first."""
        self._threads = threading.Semaphore(THREADS_MAX)

    def run(self) -> None:
        block_sigpipe()
        with self._listener, self._selector:
            self._selector.register(self._listener, selectors.EVENT_READ)
            while not self.stopping.is_set():
                readable = {key.fileobj for key, _ in self._selector.select(POLL_SECONDS)}
                now = time.monotonic()
                for connection, (deadline, _) in list(self._waiting.items()):
                    if connection in readable:
                        self._read(connection)
                    if connection in self._waiting and deadline <= now:
                        self._remove(connection).close()
                # One at a time, and after reading, so that a crowd cannot push out a request that has arrived.
                if self._listener in readable:
                    self._accept()
            for connection in self._waiting:
                connection.close()

    def _accept(self) -> None:
        try:
            connection = socket_above_standard(self._listener.accept()[0])
        except BlockingIOError, ConnectionError:
            return
        except OSError:  # no descriptor is left, and the listener stays readable
            if self._waiting:
                self._remove(next(iter(self._waiting))).close()
            else:
                self.stopping.wait(POLL_SECONDS)
            return
        if len(self._waiting) >= WAITING_MAX:
            self._remove(next(iter(self._waiting))).close()
        connection.setblocking(False)
        self._waiting[connection] = (time.monotonic() + PATIENCE_SECONDS, bytearray())
        self._selector.register(connection, selectors.EVENT_READ)

    def _remove(self, connection: socket.socket) -> socket.socket:
        del self._waiting[connection]
        self._selector.unregister(connection)
        return connection

    def _read(self, connection: socket.socket) -> None:
        request = self._waiting[connection][1]
        try:
            data = connection.recv(REQUEST_BYTES_MAX - len(request))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        request += data
        if b"\n\r\n" in request or b"\n\n" in request or (request and not data):
            self._start(self._remove(connection), bytes(request))
        elif not data or len(request) >= REQUEST_BYTES_MAX:
            self._remove(connection).close()

    def _start(self, connection: socket.socket, request: bytes) -> None:
        if self._threads.acquire(blocking=False):
            with contextlib.suppress(RuntimeError):  # the system has no thread left
                threading.Thread(target=self._answer, args=(connection, request), daemon=True).start()
                return
            self._threads.release()
        connection.close()

    def _answer(self, connection: socket.socket, request: bytes) -> None:
        with connection:
            try:
                _Handler(self._health, connection, request)
            except OSError:
                pass  # the client has disconnected
            except Exception:
                logging.getLogger("quorate").exception("cannot answer an HTTP request")
            finally:
                self._threads.release()


class _Handler(BaseHTTPRequestHandler):
    timeout = PATIENCE_SECONDS
    server_version = "quorate"
    sys_version = ""

    def __init__(self, parent: Health, connection: socket.socket, request: bytes) -> None:
        self.parent = parent
        self._received = request
        super().__init__(connection, ("", 0), None)  # type: ignore[arg-type]

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self.rfile = io.BytesIO(self._received)

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path == "/live":
            live = self.parent.live()
            self._answer(200 if live else 503, {"live": live})
        elif path == "/ready":
            try:
                self.parent.ready(READY_SECONDS)
            except QuorateError as error:
                self._answer(503, {"ready": False, "reason": str(error)})
            else:
                self._answer(200, {"ready": True})
        elif path == "/metrics":
            self._metrics()
        else:
            self._answer(404, {"error": "not found; expected /live, /ready or /metrics"})

    do_HEAD = do_GET

    def do_POST(self) -> None:
        self._answer(405, {"error": "method not allowed; expected GET or HEAD"})

    do_PUT = do_PATCH = do_DELETE = do_OPTIONS = do_POST

    def _metrics(self) -> None:
        try:
            text = self.parent.metrics()
        except ConfigError as error:
            self._answer(501, {"error": str(error)})
        except QuorateError as error:
            self._answer(503, {"error": str(error)})
        else:
            self._send(200, CONTENT_TYPE, text)

    def _answer(self, code: int, document: dict[str, Any]) -> None:
        self._send(code, "application/json", json.dumps(document).encode() + b"\n")

    def _send(self, code: int, kind: str, body: bytes) -> None:
        self.send_response(code)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        if code == 405:
            self.send_header("Allow", "GET, HEAD")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log nothing: probes come every few seconds."""
