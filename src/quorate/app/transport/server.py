"""The listening side of a worker: authenticates peers by the app's secret, and dispatches their messages."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
from collections.abc import Callable
from typing import Any, Final, final

from quorate.app.hosting.host import Host
from quorate.app.hosting.incoming import Incoming
from quorate.app.hosting.topics import Topics
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.peers import encode_error
from quorate.app.transport.wire import (
    GREETING_SECONDS,
    VERSION,
    Call,
    Cancel,
    Challenge,
    Connection,
    Credit,
    End,
    Greeting,
    HandOver,
    Hello,
    Message,
    Publish,
    Reply,
    compute_proof,
)
from quorate.errors import ConfigError, LimitExceeded, Overloaded, QuorateError

__all__ = ["Dispatcher", "Server"]

GOODBYE_SECONDS: Final = 5.0
"""How long peers may take to close their connections after the goodbye."""


@final
class Dispatcher:
    """Passes the messages of one caller to the host, and the answers to ``answer``.

    ``eager``: the first step of a call may run during :meth:`send`, see :meth:`Activation.receive`.
    """

    def __init__(self, host: Host, topics: Topics, answer: Callable[[Message], None], *, eager: bool) -> None:
        self._host = host
        self._topics = topics
        self._answer = answer
        self._eager = eager
        self._calls: dict[int, Incoming] = {}
        self.open = True

    def send(self, message: Message, *, now: bool = True) -> None:
        """Start a call, or update a running one. Raises an error only if the call was not started."""
        if type(message) is Call:
            incoming = self._host.receive(message, self._answered, eager=self._eager)
            if message.id and not incoming.is_over:
                self._calls[message.id] = incoming
        elif isinstance(message, Publish):
            self._topics.receive(message)
            self._answer(End(message.id))
        elif isinstance(message, HandOver):
            self._host.take_over(message, self._answer)
        elif isinstance(message, (Cancel, Credit)):
            call = self._calls.get(message.id)
            if call is not None and isinstance(message, Credit):
                call.add_credit(message.values)
            elif call is not None:
                call.cancel()

    def _answered(self, message: Message) -> None:
        incoming = self._calls.get(message.id)
        if incoming is not None and not (incoming.is_stream and type(message) is Reply):
            del self._calls[message.id]
        try:
            self._answer(message)
        except (LimitExceeded, Overloaded) as error:
            with contextlib.suppress(Overloaded):  # the caller then waits until its deadline
                self._answer(encode_error(message.id, error))

    def close(self) -> None:
        """Cancel the calls of a caller that is gone."""
        self.open = False
        for incoming in self._calls.values():
            incoming.cancel()


@final
class Server:
    """Accepts connections at one address."""

    def __init__(
        self, app: str, secret: bytes, host: Host, topics: Topics, encryption: Encryption | None = None
    ) -> None:
        self._app = app
        self._secret = secret
        self._encryption = encryption
        self._host = host
        self._topics = topics
        self._server: asyncio.Server | None = None
        self._connections: set[Connection] = set()
        self._disconnected: asyncio.Future[None] | None = None
        """Set when the goodbye is sent, and done when all peers have disconnected."""

    async def start(self, address: str) -> str:
        """Listen, and return the address with the actual port. Raises ConfigError if the address cannot be used."""
        host, _, port = address.rpartition(":")
        try:
            if not 0 <= int(port) < 65_536:  # uvloop would use the port modulo 65536
                raise ValueError("a port is a number from 0 to 65535")
            tls: dict[str, Any] = {}
            if self._encryption is not None:
                tls = {"ssl": self._encryption.accepting, "ssl_handshake_timeout": GREETING_SECONDS}
            self._server = await asyncio.get_running_loop().create_server(
                self._accept, host.strip("[]"), int(port), **tls
            )
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"cannot listen at {address!r}: {error}; give listen='host:port' of this machine"
            ) from None
        return f"{host}:{self._server.sockets[0].getsockname()[1]}"

    def _accept(self) -> Connection:
        nonce: Final = os.urandom(16)

        def greeted(connection: Connection, greeting: Greeting) -> None:
            if isinstance(greeting, Hello) and hmac.compare_digest(
                greeting.proof, compute_proof(self._secret, nonce, self._app)
            ):
                connection.trusted = True
                connection.peer = f"{greeting.name} ({connection.peer})"
                if self._disconnected is not None:  # it connected after the goodbye was sent
                    connection.send(End(0))
            else:
                connection.abort(f"it does not know the secret of the app {self._app!r}")

        def received(messages: list[Message]) -> None:
            for message in messages:
                if self._disconnected is not None:
                    return  # the goodbye says that it was not started
                try:
                    dispatcher.send(message)
                except QuorateError as error:
                    if message.id:
                        with contextlib.suppress(Overloaded):  # the caller then waits until its deadline
                            connection.send(encode_error(message.id, error))

        def opened(connection: Connection) -> None:
            if self._disconnected is not None:
                connection.close()  # the caller has not sent anything yet
                return
            self._connections.add(connection)
            connection.greet(Challenge(VERSION, nonce))
            asyncio.get_running_loop().call_later(GREETING_SECONDS, expired)

        def closed(connection: Connection) -> None:
            self._connections.discard(connection)
            if self._disconnected is not None and not self._connections and not self._disconnected.done():
                self._disconnected.set_result(None)
            dispatcher.close()

        def expired() -> None:
            if connection.open and not connection.trusted:
                connection.abort("it did not greet in time")

        connection = Connection(greeted, received, closed, opened)
        dispatcher = Dispatcher(self._host, self._topics, connection.send, eager=True)
        return connection

    async def stop(self) -> None:
        """Stop listening and send a goodbye: calls that peers have sent and this worker has not answered were not
        started.

        The peers then close their connections. If this side closed them with unread calls, the goodbye could be
        lost.
        """
        if self._server is not None:
            self._server.close()
        self._disconnected = asyncio.get_running_loop().create_future()
        for connection in list(self._connections):
            if connection.open and connection.trusted:
                connection.send(End(0))
        if self._connections:
            await asyncio.wait([self._disconnected], timeout=GOODBYE_SECONDS)
        for connection in list(self._connections):
            connection.close()
