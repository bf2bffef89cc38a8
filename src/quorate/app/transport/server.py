"""The listening side of a worker: authenticates peers by the app's secret."""

from __future__ import annotations

import asyncio
import hmac
import os
import socket
import ssl
import weakref
from collections.abc import Callable
from typing import Final, Protocol, final

from quorate.app.core.records.wire import VERSION, Challenge, End, Greeting, Hello, Message, compute_proof
from quorate.app.transport.budget import Budget
from quorate.app.transport.connection import CLOSE_SECONDS, Connection
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.listener import Listener, Visitor
from quorate.app.transport.stamps import Stamper
from quorate.engine.addresses import join_address, split_address
from quorate.errors import ConfigError

__all__ = ["Receiver", "Server"]

GOODBYE_SECONDS: Final = 5.0
"""How long peers may take to close their connections after the goodbye."""


class Receiver(Protocol):
    """Handles the messages of one connection."""

    @property
    def receive(self) -> Callable[[list[Message]], None]:
        """The function that handles messages of the peer."""

    def leave(self) -> None:
        """Answer every call that has started, and start no other."""

    def close(self) -> None:
        """Handle the peer's disconnect."""


@final
class Server:
    """Accepts connections at one address."""

    def __init__(
        self, app: str, secret: bytes, accept: Callable[[Connection], Receiver], encryption: Encryption | None = None,
        stamper: Stamper | None = None,
    ) -> None:  # fmt: skip
        self._stamper = stamper
        self._app = app
        self._secret = secret
        self._encryption = encryption
        self._new_receiver = accept
        self._budget = Budget()
        self._listener = Listener(self._accept, self._budget.log_refusal)
        self._opening: dict[asyncio.Task[None], tuple[Visitor, Connection]] = {}
        """Sockets that are getting their transports, which includes the TLS handshake."""
        self._tunneled: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._connections: dict[Connection, Receiver] = {}
        self._latest: dict[bytes, tuple[int, Connection]] = {}
        """The open connection of each caller, with its number."""
        self._disconnected: asyncio.Future[None] | None = None
        """Set when the goodbye is sent, and done when all peers have disconnected."""

    async def start(self, address: str) -> str:
        """Listen, and return the address with the actual port. Raises ConfigError if the address cannot be used."""
        try:
            host, port = split_address(address)
            if port is None:
                raise ValueError("the port is missing, and a port is a number up to 65535")
            return join_address(host, await self._listener.start(host, port))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"cannot listen at {address!r}: {error}; give listen='host:port' of this machine, or on PostgreSQL "
                "alone listen='none'"
            ) from None

    def adopt(self, connected: socket.socket, peer: str) -> None:
        """Serve a connection that has arrived through the tunnel."""
        if self._disconnected is None:
            self._tunneled.add(connected)
            self._listener.adopt(connected, peer)
        else:
            connected.close()

    def _accept(self, visitor: Visitor) -> None:
        has_transport = False

        def new_protocol() -> Connection:
            nonlocal has_transport
            has_transport = True
            return connection

        def ended(task: asyncio.Task[None]) -> None:
            del self._opening[task]
            if connection not in self._connections:
                self._listener.release(visitor)
            if not has_transport:  # otherwise the transport closes it
                visitor.socket.close()

        connection = self._new_connection(visitor)
        task = asyncio.get_running_loop().create_task(self._open(visitor, new_protocol))
        self._opening[task] = (visitor, connection)
        task.add_done_callback(ended)

    async def _open(self, visitor: Visitor, new_protocol: Callable[[], Connection]) -> None:
        tls = None if self._encryption is None else self._encryption.accepting
        try:
            await asyncio.get_running_loop().connect_accepted_socket(new_protocol, visitor.socket, ssl=tls)
        except OSError as error:
            if isinstance(error, ssl.SSLError):  # otherwise it has only hung up, as a port probe does
                self._budget.log_refusal(visitor.peer, f"the TLS handshake failed: {error}")
            error.__traceback__ = None  # a reference cycle would keep the large buffers of TLS

    def _new_connection(self, visitor: Visitor) -> Connection:
        nonce: Final = os.urandom(16)
        stamp: Final = b"" if self._stamper is None else self._stamper.next_stamp
        caller = b""
        stamping: asyncio.Task[None] | None = None

        async def write_stamp(stamper: Stamper) -> None:
            answer = await stamper.write(stamp)
            if connection.open:
                connection.send(answer)

        def greeted(connection: Connection, greeting: Greeting) -> None:
            nonlocal caller, stamping
            if not visitor.is_stranger:
                connection.close()  # the listener has hung up
            elif isinstance(greeting, Hello) and hmac.compare_digest(
                greeting.proof, compute_proof(self._secret, nonce, self._app)
            ):
                self._listener.admit(visitor)
                connection.trusted = True
                connection.peer = f"{greeting.name} ({connection.peer})"
                if caller := greeting.caller:
                    self._keep_latest(caller, greeting.number, connection)
                if self._disconnected is not None:  # it connected after the goodbye was sent
                    connection.send(End(0))
                elif greeting.wants_stamp and self._stamper is not None:
                    stamping = asyncio.get_running_loop().create_task(write_stamp(self._stamper))
            else:
                connection.abort(f"it does not know the secret of the app {self._app!r}")

        def received(messages: list[Message]) -> None:
            if self._disconnected is None and connection.open:  # the goodbye says that later ones never start
                receiver.receive(messages)

        def opened(connection: Connection) -> None:
            self._connections[connection] = receiver
            if self._disconnected is not None:
                connection.close()  # the caller has not sent anything yet
                return
            connection.greet(Challenge(VERSION, nonce, stamp))

        def closed(connection: Connection) -> None:
            self._listener.release(visitor)
            self._connections.pop(connection, None)
            if stamping is not None:
                stamping.cancel()
            if caller in self._latest and self._latest[caller][1] is connection:
                del self._latest[caller]
            if self._disconnected is not None and not self._connections and not self._disconnected.done():
                self._disconnected.set_result(None)
            receiver.close()

        connection = Connection(greeted, received, closed, opened, self._budget)
        connection.is_tunneled = visitor.socket in self._tunneled
        receiver = self._new_receiver(connection)
        return connection

    def _keep_latest(self, caller: bytes, number: int, connection: Connection) -> None:
        """End the connection that a caller has given up, although this side may not have noticed that.

        A call could still be in flight on it. If its retry stores nothing, because it raises or changes nothing, no
        kept result would stop the delayed attempt from taking effect after the caller has been told otherwise.
        """
        former_number, former = self._latest.get(caller, (0, None))
        if number > former_number:
            self._latest[caller] = (number, connection)
        outdated = former if number > former_number else connection
        if outdated is not None:
            outdated.abort("it has opened a new connection")
            self._connections[outdated].close()

    async def stop(self) -> None:
        """Stop listening and send a goodbye: calls that peers have sent and this worker has not answered were not
        started.

        The peers then close their connections. If this side closed them with unread calls, the goodbye could be
        lost.
        """
        self._disconnected = asyncio.get_running_loop().create_future()
        for connection, receiver in list(self._connections.items()):
            if connection.open and connection.trusted:
                receiver.leave()
                connection.send_last(End(0))
        self._listener.close()
        for visitor, connection in self._opening.values():
            if connection not in self._connections:
                visitor.hang_up()
        if self._opening:
            await asyncio.wait(self._opening, timeout=CLOSE_SECONDS)
        await self._wait_until_disconnected(GOODBYE_SECONDS)
        for connection in list(self._connections):
            connection.close()
        await self._wait_until_disconnected(CLOSE_SECONDS)  # the event loop may end next
        for connection in list(self._connections):
            connection.abort("it does not confirm the end of the connection")
        await self._wait_until_disconnected(CLOSE_SECONDS)

    async def _wait_until_disconnected(self, seconds: float) -> None:
        if self._connections:
            self._disconnected = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._disconnected], timeout=seconds)
