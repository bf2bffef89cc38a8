"""TLS handshakes that delay a fork while OpenSSL computes, but not while they wait for the peer."""

from __future__ import annotations

import os
import select
import socket
import ssl
import time
from typing import Any, final

from quorate._process.fork_delay import delay_forks
from quorate._process.inherited import rest_if_forked

__all__ = ["ForkSafeTls", "start_tls"]


@final
class ForkSafeTls(ssl.SSLObject):
    """The ``sslobject_class`` of a context that an event loop uses."""

    @classmethod
    def _create(cls, *arguments: Any, **options: Any) -> Any:
        with delay_forks():
            return super()._create(*arguments, **options)  # type: ignore[misc]

    def do_handshake(self) -> None:
        with delay_forks():
            super().do_handshake()


def start_tls(context: ssl.SSLContext, connected: socket.socket, hostname: str) -> ssl.SSLSocket:
    """Do what ``context.wrap_socket`` does for a client: shake hands within the socket's timeout, or close it."""
    timeout = connected.gettimeout()
    with delay_forks():
        encrypted = context.wrap_socket(connected, server_hostname=hostname, do_handshake_on_connect=False)
    try:
        encrypted.setblocking(False)
        _shake_hands(encrypted, None if timeout is None else time.monotonic() + timeout)
        encrypted.settimeout(timeout)
    except BaseException:
        encrypted.close()
        raise
    return encrypted


def _shake_hands(encrypted: ssl.SSLSocket, deadline: float | None) -> None:
    process = os.getpid()
    while True:
        waiting = select.poll()
        try:
            with delay_forks():
                return encrypted.do_handshake()
        except ssl.SSLWantReadError:
            waiting.register(encrypted, select.POLLIN)
        except ssl.SSLWantWriteError:
            waiting.register(encrypted, select.POLLOUT)
        is_ready = waiting.poll(None if deadline is None else max(0.0, deadline - time.monotonic()) * 1000)
        rest_if_forked(process)
        if not is_ready:
            raise TimeoutError("the TLS handshake timed out")
