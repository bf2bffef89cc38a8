"""Connections to other workers, and the calls in flight on them.

After a network outage, TCP may take many seconds to retransmit on an old connection. So a connection that is in use and
silent gets a ping, and if that has no answer, a second connection is tried. The old one is given up only when the
worker answers there and stays silent here: a worker that is merely busy keeps its calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import math
import os
from collections.abc import Callable
from typing import Final, TypeAlias, final

from quorate.app.core._core import BasePeer, Deadlines
from quorate.app.core.records.wire import (
    PING,
    VERSION,
    Call,
    Cancel,
    Challenge,
    Credit,
    End,
    Greeting,
    Hello,
    Message,
    Reply,
    compute_proof,
)
from quorate.app.transport.budget import Budget
from quorate.app.transport.connection import CLOSE_SECONDS, Connection
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.stamps import OtherCopy, StampChecker, StampSource, Unchecked
from quorate.app.transport.waiting import wait_for
from quorate.errors import ConnectionLost, Moved, Overloaded, QuorateError, Unreachable

__all__ = ["Answer", "Peer", "Peers"]

CONNECT_SECONDS: Final = 2.0
STAMP_SECONDS: Final = 5.0
"""How long a worker's write of its stamp and the caller's read may take together."""
GONE_SECONDS: Final = 0.5
"""How long a worker whose session has ended may take to answer earlier calls."""
TICK_SECONDS: Final = 0.25
PING_TICKS: Final = 2
SILENT_TICKS: Final = 6
"""After this many ticks of silence a worker gets no new calls. Ticks do not pass while this process is paused."""

Answer: TypeAlias = "Message | QuorateError | None"
"""A message; an error if the connection has ended; None if there was no answer in time."""


@final
class Peer(BasePeer):
    """A worker as its callers see it, with the calls in flight on it."""

    def __init__(self, name: str, address: str, deadlines: Deadlines) -> None:
        super().__init__(deadlines)
        self.name: Final = name
        self.address: Final = address
        self._streams: dict[int, Callable[[Answer], None]] = {}
        self.silent_ticks = 0
        self._has_told = False
        self.has_ended = False
        self.stamp_answer: Final[asyncio.Future[Message | QuorateError]] = deadlines.loop.create_future()

    def tick(self) -> None:
        """Count how long the connection has been silent while it is in use, and send a ping."""
        assert isinstance(self.channel, Connection), "the worker in this process needs no ping"
        if self.channel.has_heard:
            self.channel.has_heard, self.silent_ticks = False, 0
        elif self.silent_ticks or self._calls or self._streams or self._has_told:
            self._has_told = False
            self.silent_ticks += 1
            if self.silent_ticks == PING_TICKS:
                with contextlib.suppress(Overloaded):  # then enough requests wait for an answer
                    self.channel.send(Call(self._next_id(), PING, b"", 0, 0, 0.0, b""))

    @property
    def is_silent(self) -> bool:
        """Whether the worker has not answered a ping."""
        return self.silent_ticks >= SILENT_TICKS and not getattr(self.channel, "has_heard", True)

    def tell(self, message: Message) -> None:
        """Send a message that has no answer. Raises an error only if it was not sent."""
        if self.channel is None or not self.channel.open:
            raise self._ended()
        self.channel.send(message)
        self._has_told = True

    def _ended(self) -> Unreachable:
        return Unreachable(f"the connection with the worker {self.name} has ended")

    def open(self, message: Call, answered: Callable[[Answer], None]) -> None:
        """Start a stream. Its answers are passed to ``answered`` until it ends."""
        message.id = id = self._next_id()
        self._streams[id] = answered
        try:
            self.tell(message)
        except BaseException:
            del self._streams[id]
            raise

    def credit(self, id: int, values: int) -> None:
        """Request further values of a stream."""
        if self.channel is not None and self.channel.open:
            self.channel.send(Credit(id, values))

    def forget(self, id: int) -> None:
        """Stop waiting for a call or stream, and tell the worker so."""
        waiting = self._calls.pop(id, None) or self._streams.pop(id, None)
        if waiting is not None and self.channel is not None and self.channel.open:
            self.tell(Cancel(id))

    def _expire(self) -> None:
        now = self._deadlines.loop.time()
        for id, (future, deadline) in list(self._calls.items()):
            if deadline <= now:
                self.forget(id)
                if not future.done():
                    future.set_result(None)
        self._earliest = min((deadline for _, deadline in self._calls.values()), default=math.inf)
        if self._calls:
            self._deadlines.add(self._earliest, Peer._expire, self)

    def _receive_other(self, message: Message) -> None:
        """Handle a message that answers no open call."""
        if isinstance(message, End) and not message.id:
            self._end_all(Moved, f"the worker {self.name} has left")
            if self.channel is not None:
                self.channel.close()
        elif not message.id and not self.stamp_answer.done():
            self.stamp_answer.set_result(message)
        elif message.id in self._streams:
            self._streams[message.id](message)
            if not isinstance(message, Reply):
                del self._streams[message.id]
        # Otherwise its caller does not wait any more.

    def lost(self) -> None:
        """Fail all calls, because the connection has ended and their outcome is unknown."""
        self._end_all(
            ConnectionLost,
            f"the connection with the worker {self.name} ended before it answered; the call may have happened",
        )

    def _end_all(self, error: type[QuorateError], text: str) -> None:
        self.has_ended = True
        if not self.stamp_answer.done():
            self.stamp_answer.set_result(Unreachable("it has left, or another app uses its port"))
        calls, self._calls = self._calls, {}
        streams, self._streams = self._streams, {}
        self._earliest = math.inf
        self._deadlines.remove(self)  # a distant deadline would keep this peer and its connection
        for future, _ in calls.values():
            if not future.done():
                future.set_result(error(text))
        for answered in streams.values():
            answered(error(text))


@final
class Peers:
    """The connections to other workers. ``here`` is the worker in this process."""

    def __init__(
        self, app: str, name: str, secret: bytes, deadlines: Deadlines, encryption: Encryption | None = None,
        stamps: StampSource | None = None,
    ) -> None:  # fmt: skip
        self._checker = None if stamps is None else StampChecker(stamps)
        self.encryption: Final = encryption
        self._app = app
        self._name = name
        self._secret = secret
        self._id = os.urandom(16)
        self._numbers = itertools.count(1)
        self._deadlines = deadlines
        self._budget = Budget()
        self.here: Peer | None = None
        self.by_worker: Final[dict[str, Peer]] = {}
        """The connected peers by the names of their workers."""
        self._peers: dict[str, Peer] = {}
        self._opening: dict[str, asyncio.Task[Peer]] = {}
        self._connections: dict[Connection, asyncio.Future[None]] = {}
        """All connections that have a socket, each with a future for its end."""
        self._stamping: set[str] = set()
        """The addresses of the workers whose stamps are being checked."""
        self._gone: set[str] = set()
        self._checking: list[asyncio.Task[None]] = []
        self._ticker = deadlines.loop.call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._ticker = self._deadlines.loop.call_later(TICK_SECONDS, self._tick)
        self._checking = [task for task in self._checking if not task.done()]
        for peer in self._peers.values():
            peer.tick()
            if peer.is_silent and peer.silent_ticks % PING_TICKS == 0:  # sooner than TCP repeats a lost SYN
                self.by_worker.pop(peer.name, None)
                self._checking.append(self._deadlines.loop.create_task(self._replace_if_stuck(peer)))

    async def _replace_if_stuck(self, peer: Peer) -> None:
        try:
            await self.probe(peer.name, peer.address)
        except Unreachable:
            return  # a later tick tries again
        for _ in range(PING_TICKS):
            await asyncio.sleep(TICK_SECONDS)
        if peer.is_silent and isinstance(peer.channel, Connection) and peer.channel.open:
            peer.channel.abort("it answers no ping there, but accepts new connections")

    def is_answering(self, name: str, address: str) -> bool:
        """Return whether a worker is connected, and answers pings."""
        peer = self._find(name, address)
        return peer is not None and not peer.is_silent

    def _find(self, name: str, address: str) -> Peer | None:
        peer = self.here if self.here is not None and self.here.name == name else self._peers.get(address)
        return peer if peer is not None and peer.channel is not None and peer.channel.open else None

    async def probe(self, name: str, address: str) -> None:
        """Check that a worker accepts a new connection. Raises Unreachable."""
        (await self._handshake(Peer(name, address, self._deadlines), b"")).close()

    async def connect(self, name: str, address: str, timeout: float | None = None) -> Peer:
        """Return a connected peer; waits if the connection is being opened already. Raises Unreachable."""
        if (peer := self._find(name, address)) is not None:
            if peer.is_silent:
                raise Unreachable(f"the worker {name} at {address} answers no ping; see `quorate app status`")
            self.by_worker[name] = peer
            return peer
        task = self._opening.get(address)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._open(name, address))
            self._opening[address] = task
            task.add_done_callback(lambda done: self._opened(address, done))
        await asyncio.wait([task], timeout=timeout)  # continues for other callers if this one is cancelled
        if not task.done():
            if address in self._stamping:
                raise Unchecked(f"cannot check in time that the worker {name} at {address} uses this cluster")
            raise Unreachable(f"cannot reach the worker {name} at {address}: no answer in time")
        if task.cancelled():
            raise Unreachable(f"this process left the app before it reached the worker {name}")
        if isinstance(error := task.exception(), Unreachable):  # each caller adds its key to the message
            raise copy.copy(error)
        return task.result()

    def _opened(self, address: str, task: asyncio.Task[Peer]) -> None:
        del self._opening[address]
        if not task.cancelled():
            task.exception()  # marks the error as retrieved; the callers that wait raise it

    async def _open(self, name: str, address: str) -> Peer:
        peer = Peer(name, address, self._deadlines)
        peer.channel = await self._handshake(peer, self._id)
        if peer.channel.open:
            self._peers[address] = peer
        return peer

    async def _handshake(self, peer: Peer, caller: bytes) -> Connection:
        loop, name, address = asyncio.get_running_loop(), peer.name, peer.address
        challenged: asyncio.Future[Challenge] = loop.create_future()

        def greeted(connection: Connection, greeting: Greeting) -> None:
            if isinstance(greeting, Challenge) and not challenged.done():
                challenged.set_result(greeting)

        def opened(connection: Connection) -> None:
            self._connections[connection] = loop.create_future()

        def closed(connection: Connection) -> None:
            if (ended := self._connections.pop(connection, None)) is not None:
                ended.set_result(None)
            if not challenged.done():
                challenged.set_exception(ConnectionError("it closed the connection"))
                challenged.exception()  # a cancelled handshake does not retrieve it
            if self._peers.get(address) is peer:
                del self._peers[address]
            if self.by_worker.get(name) is peer:
                del self.by_worker[name]
            peer.lost()

        async def greeting() -> Challenge:
            host, _, port = address.rpartition(":")
            tls = None if self.encryption is None else self.encryption.connecting
            await loop.create_connection(lambda: connection, host.strip("[]"), int(port), ssl=tls)
            return await challenged

        connection = Connection(greeted, peer.received, closed, opened, self._budget)
        try:
            challenge = await wait_for(greeting(), CONNECT_SECONDS)
        except BaseException as error:
            connection.close()  # a cancellation may arrive together with the challenge
            if not isinstance(error, (OSError, asyncio.TimeoutError)):
                raise
            why = str(error) or f"no answer within {CONNECT_SECONDS:g} s"
            raise Unreachable(
                f"cannot reach the worker {name} at {address}: {why}. If it has died, its keys move when its lease "
                "ends; if it runs in a container, set advertise="
            ) from None
        connection.peer = f"{name} at {address}"
        if challenge.version != VERSION:
            connection.close()
            raise Unreachable(
                f"the worker {name} at {address} speaks version {challenge.version} of the protocol, this process "
                f"{VERSION}: run the same version of quorate"
            )
        connection.trusted = True
        proof = compute_proof(self._secret, challenge.nonce, self._app)
        checker = self._checker if caller else None  # a probe sends no requests
        wants_stamp = checker is not None and checker.needs(challenge.stamp)
        connection.greet(Hello(self._app, self._name, proof, caller, next(self._numbers), wants_stamp))
        if checker is not None:
            try:
                await self._check_stamp(checker, peer, challenge.stamp, wants_stamp)
            except BaseException:
                connection.close()
                raise
        return connection

    async def _check_stamp(self, checker: StampChecker, peer: Peer, stamp: bytes, was_asked: bool) -> None:
        """Raise Unreachable unless a worker uses the cluster of this process."""
        answer = peer.stamp_answer if was_asked else None
        self._stamping.add(peer.address)
        try:
            has_passed = await wait_for(checker.passes(peer.name, stamp, answer), STAMP_SECONDS)
        except (QuorateError, asyncio.TimeoutError) as error:
            why = str(error) or f"no answer within {STAMP_SECONDS:g} s"
            raise Unchecked(
                f"cannot check that the worker {peer.name} at {peer.address} uses this cluster: {why}"
            ) from None
        finally:
            self._stamping.discard(peer.address)
        if peer.has_ended:
            raise peer._ended()
        if not has_passed:
            refusal = OtherCopy(
                f"the worker {peer.name} at {peer.address} belongs to another copy of the app {self._app}, as after a "
                "restore of a backup, so nothing was sent to it: start a worker with this URL"
            )
            refusal.stamp = stamp
            raise refusal

    def check(self, addresses: Callable[[], set[str]]) -> None:
        """Close the connections to workers that have left the table, unless they return to it or close first.

        The session of such a worker has ended. It may be paused or cut off, and its connection would stay open for a
        long time.
        """
        self.by_worker.clear()
        current = addresses()
        for address, peer in self._peers.items():
            if address not in current and address not in self._gone:
                self._gone.add(address)
                asyncio.get_running_loop().call_later(GONE_SECONDS, self._give_up, address, peer, addresses)

    def _give_up(self, address: str, peer: Peer, addresses: Callable[[], set[str]]) -> None:
        self._gone.discard(address)
        if address not in addresses() and isinstance(peer.channel, Connection) and peer.channel.open:
            peer.channel.abort("its session has ended")

    async def drain(self) -> None:
        """Wait a moment for casts that have not left this process yet."""
        for peer in list(self._peers.values()):
            if isinstance(peer.channel, Connection):
                await peer.channel.drain(CONNECT_SECONDS)

    async def close(self) -> None:
        """Close all connections, and wait for their sockets: the event loop may end next."""
        self._ticker.cancel()
        for task in (*self._opening.values(), *self._checking):
            task.cancel()
        for connection in list(self._connections):
            connection.close()
        try:
            await self._wait_until_closed()
        finally:
            for connection in list(self._connections):
                connection.abort("it does not confirm the end of the connection")
        await self._wait_until_closed()

    async def _wait_until_closed(self) -> None:
        if self._connections:
            await asyncio.wait(self._connections.values(), timeout=CLOSE_SECONDS)
