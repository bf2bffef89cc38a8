"""Connections to agents of Consul."""

from __future__ import annotations

import socket
import threading

import pytest

from quorate.backends.consul.wire import AgentConnection, Agents
from quorate.errors import ConnectionLost


def nothing() -> None:
    pass


def test_interrupt_before_a_request_is_sent_is_not_lost():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        connection = AgentConnection(Agents((silent.getsockname(),), None, None, nothing, nothing), leaves=False)
        connection.interrupt()
        with pytest.raises(ConnectionLost, match="interrupted"):
            connection.ask("GET", "/v1/kv/?recurse&wait=60s&index=1", timeout=5)


def test_interrupt_ends_the_wait_for_an_answer():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        connection = AgentConnection(Agents((silent.getsockname(),), None, None, nothing, nothing), leaves=False)

        def interrupt() -> None:
            accepted, _ = silent.accept()
            with accepted:
                accepted.recv(1)  # the request has begun
                connection.interrupt()

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(ConnectionLost):
            connection.ask("GET", "/v1/kv/?recurse&wait=60s&index=1", timeout=300)
        thread.join()
