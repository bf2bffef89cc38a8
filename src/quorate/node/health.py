"""Liveness, readiness and metrics of a node over HTTP, for orchestrators and Prometheus. Read-only.

    /live     200 while the node's thread runs: restarting the process helps only if it does not
    /ready    200 if this node knows a leader and has applied everything acknowledged before; needs a quorum
    /metrics  Prometheus text; 501 without prometheus-client

The server uses a node only through three functions, one for each path.
"""

from __future__ import annotations

import contextlib
import json
import logging
import socket
import sys
import threading
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any, Final, final

from quorate.engine.addresses import Address, listen_on, parse_address
from quorate.errors import ConfigError, QuorateError
from quorate.node.metrics import CONTENT_TYPE, metrics_text
from quorate.storage.descriptors import socket_above_standard

__all__ = ["Health"]

THREADS_MAX: Final = 16
"""Connections at once. One more closes the connection that has waited longest without a request."""
PATIENCE_SECONDS: Final = 5.0
"""How long a request may take to arrive."""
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
        self._socket.setblocking(True)  # the server waits before it accepts, and accepted sockets must block
        self.live: Final = live
        self.ready: Final = ready
        self.metrics: Final = metrics or (lambda: metrics_text([status()]))
        self.address: Final = str(Address(where.host, self._socket.getsockname()[1]) if where.is_any_port else where)
        health = self

        class Handler(_Handler):
            parent = health

        self._server = _Server(("", 0), Handler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = self._socket
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.2,), name="quorate-http", daemon=True
        )

    def __enter__(self) -> Health:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def __repr__(self) -> str:
        return f"Health({self.address!r}, {'live' if self.live() else 'not live'})"


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.lock = threading.Lock()
        self.open = 0
        self.silent: dict[Any, None] = {}  # connections without a request yet, the oldest first

    def get_request(self) -> Any:
        request, client_address = super().get_request()
        return socket_above_standard(request), client_address

    def process_request(self, request: Any, client_address: Any) -> None:
        with self.lock:
            full = self.open >= THREADS_MAX
            oldest = next(iter(self.silent), None) if full else None
            if oldest is not None:
                # Its thread ends in a moment. Otherwise many slow callers would make the node look hung.
                del self.silent[oldest]
                with contextlib.suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)
            elif full:
                self.shutdown_request(request)
                return
            self.open += 1
            self.silent[request] = None
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self.arrived(request)
            with self.lock:
                self.open -= 1

    def arrived(self, request: Any) -> None:
        """The request has arrived, or its connection has ended."""
        with self.lock:
            self.silent.pop(request, None)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log an error, unless the client just disconnected."""
        if not isinstance(sys.exc_info()[1], OSError):
            logging.getLogger("quorate").exception("cannot answer an HTTP request")


class _Handler(BaseHTTPRequestHandler):
    parent: Health
    timeout = PATIENCE_SECONDS
    server_version = "quorate"
    sys_version = ""

    def do_GET(self) -> None:
        assert isinstance(self.server, _Server)
        self.server.arrived(self.request)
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
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log nothing: probes come every few seconds."""
