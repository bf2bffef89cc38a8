"""Health over HTTP: answers, slow callers, and the error for a missing library."""

from __future__ import annotations

import contextlib
import http.client
import json
import logging
import socket
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest

from quorate._process.system import wait_readable
from quorate.errors import ConfigError, NodeFailed, NoQuorum
from quorate.node.reports.health import WAITING_MAX, Health
from quorate.node.reports.metrics import metrics_available, metrics_text

PATIENCE = 20.0


class Node:
    """A node whose health the test chooses."""

    live = True
    trouble: Exception | None = None

    def is_live(self) -> bool:
        return self.live

    def ready(self, timeout: float) -> None:
        if self.trouble is not None:
            raise self.trouble

    def status(self) -> dict[str, Any]:
        if self.trouble is not None:
            raise self.trouble
        return {"name": "a", "term": 5}


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.fixture
def port(node: Node) -> Iterator[int]:
    with socket.socket() as kept:  # bound but not listening, so only the server can use the port
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("127.0.0.1", 0))
        number: int = kept.getsockname()[1]
        health = Health(f"127.0.0.1:{number}", live=node.is_live, ready=node.ready, status=node.status)
        assert "live" in repr(health)
        with health:
            yield number


def fetch(port: int, path: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)
    with contextlib.closing(connection):
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read()


def test_answers_are_not_cached_and_other_methods_are_refused_with_allow(port: int) -> None:
    for method, status in ("GET", 200), ("HEAD", 200), ("POST", 405), ("OPTIONS", 405):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
            connection.request(method, "/ready")
            answer = connection.getresponse()
            assert (answer.status, answer.headers["Cache-Control"]) == (status, "no-store")
            assert answer.headers["Allow"] == ("GET, HEAD" if status == 405 else None)


def test_answers_report_a_healthy_and_a_failed_node(node: Node, port: int) -> None:
    assert fetch(port, "/live")[0] == 200
    assert fetch(port, "/ready?verbose")[0] == 200
    code, text = fetch(port, "/metrics")
    assert code == 200
    assert b'quorate_term{node="a"} 5.0' in text
    node.trouble = NoQuorum("nobody answers")
    assert fetch(port, "/live")[0] == 200
    code, text = fetch(port, "/ready")
    assert (code, json.loads(text)) == (503, {"ready": False, "reason": "nobody answers"})
    node.live, node.trouble = False, NodeFailed("the disk is gone")
    assert fetch(port, "/live") == (503, b'{"live": false}\n')
    assert fetch(port, "/metrics")[0] == 503


def test_metrics_without_the_library_name_the_package_to_install(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    code, text = fetch(port, "/metrics")
    assert code == 501
    assert "pip install prometheus-client" in json.loads(text)["error"]
    with pytest.raises(ConfigError, match="prometheus-client"):
        metrics_text([])
    assert fetch(port, "/live")[0] == 200


def test_metrics_library_is_detected() -> None:
    assert metrics_available()


def test_slow_callers_do_not_block_others(port: int) -> None:
    """Otherwise a healthy node that does not answer its probe would be restarted."""
    with contextlib.ExitStack() as connections:
        silent = []
        for _ in range(2 * WAITING_MAX):
            silent.append(connections.enter_context(socket.create_connection(("127.0.0.1", port), timeout=PATIENCE)))
            silent[-1].sendall(b"GET /live")
        with contextlib.suppress(ConnectionResetError):
            assert silent[0].recv(100) == b""  # closed to make room for later connections
        for _ in range(3):
            assert fetch(port, "/live")[0] == 200


def test_probe_whose_request_is_late_survives_more_connections_than_there_are_threads(port: int) -> None:
    with contextlib.ExitStack() as connections:
        probe, *_ = (
            connections.enter_context(socket.create_connection(("127.0.0.1", port), timeout=PATIENCE))
            for _ in range(WAITING_MAX - 1)
        )
        assert fetch(port, "/live")[0] == 200  # so all of them have been accepted
        probe.sendall(b"GET /live HTTP/1.1\r\n\r\n")
        assert probe.recv(100).startswith(b"HTTP/1.0 200")


def test_request_that_never_ends_is_closed(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.node.reports.health.PATIENCE_SECONDS", 0.2)
    deadline = time.monotonic() + PATIENCE
    with socket.create_connection(("127.0.0.1", port)) as connection, contextlib.suppress(ConnectionError):
        while not wait_readable([connection], 0.05):
            assert time.monotonic() < deadline
            connection.sendall(b"G")


def test_internal_error_is_logged_but_a_lost_caller_is_not(
    node: Node, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages: list[str] = []

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            messages.append(record.getMessage())

    # Listen to the logger itself, because other tests may have changed its propagation.
    monkeypatch.setattr(logging.getLogger("quorate"), "handlers", [Listener()])
    failed = "cannot answer an HTTP request"
    node.trouble = OSError("the caller left")
    with contextlib.suppress(http.client.HTTPException, OSError):
        fetch(port, "/ready")
    assert failed not in messages
    node.trouble = ZeroDivisionError()
    with contextlib.suppress(http.client.HTTPException, OSError):
        fetch(port, "/ready")
    assert fetch(port, "/live")[0] == 200
    assert messages.count(failed) == 1


def test_port_zero_serves_on_a_free_port_that_is_in_the_address(node: Node) -> None:
    with Health("127.0.0.1:0", live=node.is_live, ready=node.ready, status=node.status) as health:
        assert fetch(int(health.address.rpartition(":")[2]), "/live")[0] == 200


def test_invalid_address_is_refused(node: Node) -> None:
    with pytest.raises(ConfigError, match="invalid address"):
        Health("x", live=node.is_live, ready=node.ready, status=node.status)
