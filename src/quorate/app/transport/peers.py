"""Connections to other workers, and the calls in flight on them.

After a network outage, TCP may take many seconds to retransmit on an old connection. So a connection that is in use and
silent gets a ping, and if that has no answer, a second connection is tried. The old one is given up only when the
worker answers there and stays silent here: a worker that is merely busy keeps its calls.

A connection through the tunnel is replaced when the worker's port answers. The old connection stays open until its
calls have ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import math
import os
import socket
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, TypeAlias, final

import msgspec

from quorate.app.core._core import BasePeer, Deadlines
from quorate.app.core.records.processes import process_id
from quorate.app.core.records.routes import NO_ADDRESS, split_route
from quorate.app.core.records.wire import (
    PING,
    VERSION,
    Call,
    Cancel,
    Challenge,
    Credit,
    End,
    Failure,
    Greeting,
    Hello,
    Message,
    Reply,
    compute_proof,
)
from quorate.app.transport.budget import Budget
from quorate.app.transport.connection import CLOSE_SECONDS, Connection
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.routes import Router
from quorate.app.transport.stamps import OtherCopy, OtherVersion, StampSource, StampUnavailable
from quorate.app.transport.tokens import PROVE, Proof, Prover
from quorate.app.transport.vetting import Vetting
from quorate.app.tunnel.tunnel import Tunnel
from quorate.engine.addresses import split_address
from quorate.errors import ConnectionLost, Moved, Overloaded, QuorateError, Unreachable

__all__ = ["Answer", "Peer", "Peers"]

CONNECT_SECONDS: Final = 2.0
TUNNEL_CONNECT_SECONDS: Final = 3.0
"""How long a worker may take to greet through the tunnel. It may have to connect to the database first."""
PORT_RETRY_SECONDS: Final = 10.0
"""How often a worker's port is tried again while the worker is reached through the tunnel."""
STAMP_CHECK_SECONDS: Final = 5.0
"""How long the check of a worker's stamp, or of the caller's token, may take."""
GONE_SECONDS: Final = 0.5
"""How long a worker whose session has ended may take to answer earlier calls."""
TICK_SECONDS: Final = 0.25
IDLE_TICKS: Final = 8
"""After this many ticks in which no connection was used, the ticks stop until one is."""
PING_TICKS: Final = 2
SILENT_TICKS: Final = 6
"""After this many ticks of silence a worker gets no new calls. Ticks do not pass while this process is paused."""

Answer: TypeAlias = "Message | QuorateError | None"
"""A message; an error if the connection has ended; None if there was no answer in time."""


@final
class Peer(BasePeer):
    """A worker as its callers see it, with the calls in flight on it."""

    def __init__(self, name: str, route: str, deadlines: Deadlines, *, is_tunneled: bool = False) -> None:
        super().__init__(deadlines)
        self.name: Final = name
        self.route: Final = route
        self.address, self.process, _ = split_route(route)
        self.is_tunneled: Final = is_tunneled
        self.suspension_count = 0
        """The result of ``Tunnel.count_suspensions`` when the connection was opened."""
        self._streams: dict[int, Callable[[Answer], None]] = {}
        self.silent_ticks = 0
        self._has_told = False
        self.has_ended = False
        self.stamp_answer: Final[asyncio.Future[Message | QuorateError]] = deadlines.loop.create_future()
        self.on_refusal: Callable[[Peer], QuorateError] | None = None
        """Set while the worker lacks the proof of this process's right to write; see ``vetting.py``."""

    @staticmethod
    def tick_all(peers: Iterable[Peer]) -> tuple[bool, list[Peer]]:
        """Count how long each connection has been silent while it is in use, and send pings.

        Return whether any worker was heard, and the peers that are waited for. Most peers of a large fleet are neither.
        """
        has_heard, awaited = False, []
        for peer in peers:
            assert isinstance(peer.channel, Connection), "the worker in this process needs no ping"
            if peer.channel.has_heard:
                has_heard, peer.channel.has_heard, peer.silent_ticks = True, False, 0
            elif peer.silent_ticks or peer._calls or peer._streams or peer._has_told:
                awaited.append(peer)
                peer._has_told = False
                peer.silent_ticks += 1
                if peer.silent_ticks == PING_TICKS:
                    with contextlib.suppress(Overloaded):  # then enough requests wait for an answer
                        peer.channel.send(Call(peer._next_id(), PING, b"", 0, 0, 0.0, b""))
        return has_heard, awaited

    @property
    def is_silent(self) -> bool:
        """Whether the worker has not answered a ping."""
        return self.silent_ticks >= SILENT_TICKS and not getattr(self.channel, "has_heard", True)

    @property
    def is_in_use(self) -> bool:
        """Whether a call or a stream is open."""
        return bool(self._calls or self._streams)

    def tell(self, message: Message) -> None:
        """Send a message that has no answer. Raises an error only if it was not sent."""
        if self.channel is None or not self.channel.open:
            raise self._ended()
        if self.on_refusal is not None and not message.id:
            raise self.on_refusal(self)  # the worker would drop a cast silently
        self.channel.send(message)
        self._has_told = True
        if self.on_use is not None:
            self.on_use()

    def _ended(self) -> Unreachable:
        return Unreachable(f"the connection with the worker {self.name} has ended")

    async def show_proof(self, proof: Proof) -> bool:
        """Return whether the worker accepts a proof. Raises QuorateError."""
        call = Call(0, PROVE, b"", 0, 0, 0.0, msgspec.msgpack.encode(proof))
        answer = await self.ask(call, time.monotonic() + STAMP_CHECK_SECONDS)
        if isinstance(answer, Reply):
            return msgspec.msgpack.decode(answer.value, type=bool)
        raise Unreachable(answer.message if isinstance(answer, Failure) else str(answer or "no answer in time"))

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
        elif not message.id and self.on_refusal is not None:
            self.on_refusal(self)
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
        self.has_ended, self.on_refusal = True, None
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
class _ConnectionAttempt:
    """An attempt to connect to a worker's port, or through a ``tunnel``. It ends with the worker's greeting."""

    def __init__(
        self, peer: Peer, tunnel: Tunnel | None, encryption: Encryption | None, budget: Budget,
        opened: Callable[[Connection], None], closed: Callable[[Connection], None],
    ) -> None:  # fmt: skip
        challenge: asyncio.Future[Challenge] = asyncio.get_running_loop().create_future()

        def greeted(connection: Connection, greeting: Greeting) -> None:
            if isinstance(greeting, Challenge) and not challenge.done():
                challenge.set_result(greeting)

        def ended(connection: Connection) -> None:
            if not challenge.done():
                challenge.set_exception(ConnectionError("it closed the connection"))
                challenge.exception()  # mark the error as retrieved, in case the handshake was canceled
            closed(connection)

        self.peer: Final = peer
        self.challenge: Final = challenge
        self.connection: Final = Connection(greeted, peer.received, ended, opened, budget)
        self._tunnel = tunnel
        self._has_protocol = False
        self._tls = None if encryption is None else encryption.connecting

    @property
    def is_accepted(self) -> bool:
        # With TLS, the connection opens only after the worker has answered. But asyncio creates the protocol as soon as
        # the socket is connected.
        return self.connection.open if self._tls is None else self._has_protocol

    def _new_protocol(self) -> Connection:
        self._has_protocol = True
        return self.connection

    def close(self) -> None:
        self.connection.close()

    async def greet(self) -> None:
        seconds = CONNECT_SECONDS if self._tunnel is None else TUNNEL_CONNECT_SECONDS
        try:
            with contextlib.ExitStack() as unused:
                stream = self._tunnel and unused.enter_context(await self._tunnel.connect(self.peer.process))
                challenge = await asyncio.wait_for(self._connect(stream, unused), seconds)
            if self.peer.process not in ("", process_id(challenge.stamp)):
                raise ConnectionError("another worker, or another copy of the app, answers at that address")
        except BaseException as error:
            self.close()  # the connection may be open even if this task was canceled
            if not isinstance(error, OSError):
                raise
            why = str(error) or f"no answer within {seconds:g} s"
            raise Unreachable(why if self._tunnel is None else f"through the tunnel: {why}") from None

    async def _connect(self, stream: socket.socket | None, unused: contextlib.ExitStack) -> Challenge:
        loop = asyncio.get_running_loop()
        if stream is None:
            host, port = split_address(self.peer.address)
            await loop.create_connection(self._new_protocol, host, port or 0, ssl=self._tls)
        else:
            unused.pop_all()  # the transport closes the socket from now on
            name = None if self._tls is None else "tunnel"
            await loop.create_unix_connection(self._new_protocol, sock=stream, ssl=self._tls, server_hostname=name)
        return await self.challenge


def _describe(name: str, route: str) -> str:
    address = split_route(route)[0]
    return name if address == NO_ADDRESS else f"{name} at {address}"


@final
class Peers:
    """The connections to other workers, by their routes. ``here`` is the worker in this process."""

    def __init__(
        self, app: str, name: str, secret: bytes, deadlines: Deadlines, encryption: Encryption | None = None,
        stamps: StampSource | None = None, tunnel: Tunnel | None = None, prover: Prover | None = None,
    ) -> None:  # fmt: skip
        self._vetting = None if stamps is None or prover is None else Vetting(stamps, prover, self._start_check)
        self.prover: Final = prover
        self.encryption = encryption
        """That of this process's own worker."""
        self.encryption_of: Callable[[str], Encryption | None] = lambda worker: encryption
        self.requires_encryption = encryption is not None
        """Whether this process refuses to call a worker that does not encrypt."""
        self.tunnel: Final = tunnel
        self._router = Router()
        self._app = app
        self._name = name
        self._secret = secret
        self._id = os.urandom(16)
        self._caller_ids: dict[str, bytes] = {}
        """The caller id to use instead of ``_id``, for each route that has switched from the tunnel to its port."""
        self._numbers = itertools.count(1)
        self._deadlines = deadlines
        self._budget = Budget()
        self.here: Peer | None = None
        self.by_worker: Final[dict[str, Peer]] = {}
        """The directly connected peers, by worker name.

        Tunneled peers are left out, because :meth:`_find` has to check before each use whether this process was
        suspended.
        """
        self._peers: dict[str, Peer] = {}
        self.direct_routes: set[str] = set()
        """The routes whose latest connection, which may have ended, did not need the tunnel."""
        self._replaced: set[Peer] = set()
        """Tunneled peers that a direct connection has replaced. Each is closed when its last call ends."""
        self._opening: dict[str, asyncio.Task[Peer]] = {}
        self._connections: dict[Connection, asyncio.Future[None]] = {}
        """All connections that have a socket, each with a future for its end."""
        self._checking_stamps: set[str] = set()
        """The routes of the workers whose stamps are being checked."""
        self._gone: set[Peer] = set()
        self._checking: list[asyncio.Task[None]] = []
        self._idle_ticks = 0
        self._ticker = deadlines.loop.call_later(TICK_SECONDS, self._tick)

    def _start_check(self, check: Coroutine[Any, Any, None]) -> None:
        self._checking.append(self._deadlines.loop.create_task(check))

    def _pause_ticks(self) -> None:
        self._ticker.cancel()
        for peer in self._peers.values():
            peer.on_use = self._resume_ticks

    def _resume_ticks(self) -> None:
        if self._idle_ticks == IDLE_TICKS:
            self._ticker = self._deadlines.loop.call_later(TICK_SECONDS, self._tick)
            for peer in self._peers.values():
                peer.on_use = None
        self._idle_ticks = 0

    def _add(self, peer: Peer) -> None:
        self._peers[peer.route] = peer
        self._resume_ticks()

    def _tick(self) -> None:
        self._ticker = self._deadlines.loop.call_later(TICK_SECONDS, self._tick)
        self._checking = [task for task in self._checking if not task.done()]
        has_heard, awaited = Peer.tick_all(self._peers.values())
        self._idle_ticks = 0 if has_heard or awaited or self._replaced else self._idle_ticks + 1
        if self._idle_ticks == IDLE_TICKS:
            self._pause_ticks()
        for peer in awaited:
            if peer.is_silent and peer.silent_ticks % PING_TICKS == 0:  # sooner than TCP repeats a lost SYN
                self.by_worker.pop(peer.name, None)
                if not peer.is_tunneled:  # the tunnel detects lost packets itself, so reconnecting would not help
                    self._start_check(self._replace_if_stuck(peer))
        for peer in self._replaced:
            if not peer.is_in_use and peer.channel is not None:
                peer.channel.close()

    async def _replace_if_stuck(self, peer: Peer) -> None:
        try:
            await self.probe(peer.name, peer.route)
        except Unreachable:
            return  # a later tick tries again
        for _ in range(PING_TICKS):
            await asyncio.sleep(TICK_SECONDS)
        if peer.is_silent and isinstance(peer.channel, Connection) and peer.channel.open:
            peer.channel.abort("it answers no ping there, but accepts new connections")

    def is_answering(self, name: str, route: str) -> bool:
        """Return whether a worker is connected, and answers pings."""
        peer = self._find(name, route)
        return peer is not None and not peer.is_silent

    def _find(self, name: str, route: str) -> Peer | None:
        peer = self.here if self.here is not None and self.here.name == name else self._peers.get(route)
        if peer is None or peer.channel is None:
            return None
        if peer.is_tunneled and self.tunnel is not None and peer.suspension_count != self.tunnel.count_suspensions():
            peer.channel.close()  # the worker may have closed the stream while this process was suspended
        return peer if peer.channel.open else None

    async def probe(self, name: str, route: str) -> bool:
        """Check that a worker accepts a new connection, and return whether that needs the tunnel. Raises Unreachable.

        A new connection through the tunnel costs the database several commits, so an existing connection that works is
        enough to pass the check.
        """
        if (peer := self._find(name, route)) is not None and peer.is_tunneled and not peer.is_silent:
            return True
        attempt = await self._reach(name, route)
        (await self._answer_greeting(attempt, b"")).close()
        return attempt.peer.is_tunneled

    async def connect(self, name: str, route: str, timeout: float | None = None) -> Peer:
        """Return a connected peer; waits if the connection is being opened already. Raises Unreachable."""
        if (peer := self._find(name, route)) is not None:
            if peer.is_silent:
                raise Unreachable(f"the worker {_describe(name, route)} answers no ping; see `quorate app status`")
            if not peer.is_tunneled:
                self.by_worker[name] = peer
            return peer
        task = self._opening.get(route) or self._start_opening(route, self._open(name, route))
        await asyncio.wait([task], timeout=timeout)  # continues for other callers if this one is cancelled
        if not task.done():
            if route in self._checking_stamps:
                raise StampUnavailable(
                    f"cannot check in time that the worker {_describe(name, route)} uses this cluster"
                )
            raise Unreachable(f"cannot reach the worker {_describe(name, route)}: no answer in time")
        if task.cancelled():
            raise Unreachable(f"this process left the app before it reached the worker {name}")
        # Raise a copy, because each caller adds its own key to the error's message.
        if isinstance(error := task.exception(), Unreachable):
            raise copy.copy(error)
        return task.result()

    def _start_opening(self, route: str, opening: Coroutine[Any, Any, Peer]) -> asyncio.Task[Peer]:
        task = self._opening[route] = asyncio.get_running_loop().create_task(opening)
        task.add_done_callback(lambda done: self._opened(route, done))
        return task

    def _opened(self, route: str, task: asyncio.Task[Peer]) -> None:
        del self._opening[route]
        if not task.cancelled():
            task.exception()  # marks the error as retrieved; the callers that wait raise it

    async def _open(self, name: str, route: str) -> Peer:
        if self._vetting is not None and split_route(route)[0] != NO_ADDRESS:
            self._checking_stamps.add(route)
            try:
                await self._vetting.prepare()
            finally:
                self._checking_stamps.discard(route)
        attempt = await self._reach(name, route)
        peer = attempt.peer
        peer.channel = await self._answer_greeting(attempt, self._caller_ids.get(route, self._id))
        if peer.channel.open:
            self._add(peer)
            (self.direct_routes.discard if peer.is_tunneled else self.direct_routes.add)(route)
        if peer.is_tunneled and self.tunnel is not None:
            peer.suspension_count = self.tunnel.count_suspensions()
            self.tunnel.log_use(f"this process reaches no port of the worker {_describe(name, route)}")
            if peer.address != NO_ADDRESS:
                self._start_check(self._retry_direct_connection(peer))
        return peer

    async def _retry_direct_connection(self, tunneled: Peer) -> None:
        """Replace a connection through the tunnel as soon as the worker's port answers."""
        name, route = tunneled.name, tunneled.route
        await asyncio.sleep(PORT_RETRY_SECONDS)
        while self._peers.get(route) is tunneled:
            attempt, caller = self._new_attempt(name, route), os.urandom(16)
            with contextlib.suppress(Unreachable):
                await attempt.greet()
                # Use a new caller id, or the worker would close the tunneled connection and end its calls.
                attempt.peer.channel = await self._answer_greeting(attempt, caller)
                if self._find(name, route) is tunneled and route not in self._opening:
                    await self._start_opening(route, self._switch(tunneled, attempt.peer))
            if self._peers.get(route) is attempt.peer:
                self._caller_ids[route] = caller
                return
            attempt.close()
            await asyncio.sleep(PORT_RETRY_SECONDS)

    async def _switch(self, former: Peer, direct: Peer) -> Peer:
        """Switch to the direct peer if possible, and return the peer to use from now on.

        New calls wait during the switch, so that they cannot overtake earlier calls.
        """
        assert isinstance(former.channel, Connection), "it leads to another process"
        self._peers.pop(former.route, None)
        answer: Answer = None
        if not former.channel._long_bytes:  # a ping would overtake a long message
            with contextlib.suppress(QuorateError):
                answer = await former.ask(Call(0, PING, b"", 0, 0, 0.0, b""), time.monotonic() + CONNECT_SECONDS)
        if answer is not None and not (former.has_ended or direct.has_ended):
            self._replaced.add(former)
            self._add(direct)
            self.direct_routes.add(direct.route)
            return direct
        if not former.has_ended:
            self._add(former)
        return former

    async def _reach(self, name: str, route: str) -> _ConnectionAttempt:
        """Return a new connection on which the worker has greeted. Raises Unreachable."""
        direct = self._new_attempt(name, route)
        has_tunnel = self.tunnel is not None and direct.peer.process
        try:
            if has_tunnel:
                return await self._router.reach(route, direct, lambda: self._new_attempt(name, route, self.tunnel))
            await direct.greet()
        except Unreachable as error:
            advice = "" if has_tunnel else "; if it runs in a container, set advertise="
            raise Unreachable(
                f"cannot reach the worker {_describe(name, route)}: {error}. If it has died, its keys move when its "
                f"lease ends{advice}"
            ) from None
        return direct

    def _new_attempt(self, name: str, route: str, tunnel: Tunnel | None = None) -> _ConnectionAttempt:
        def opened(connection: Connection) -> None:
            self._connections[connection] = self._deadlines.loop.create_future()

        def closed(connection: Connection) -> None:
            if (ended := self._connections.pop(connection, None)) is not None:
                ended.set_result(None)
            if self._peers.get(route) is peer:
                del self._peers[route]
            if self.by_worker.get(name) is peer:
                del self.by_worker[name]
            self._replaced.discard(peer)
            peer.lost()

        peer = Peer(name, route, self._deadlines, is_tunneled=tunnel is not None)
        return _ConnectionAttempt(peer, tunnel, self.encryption_of(name), self._budget, opened, closed)

    async def _answer_greeting(self, attempt: _ConnectionAttempt, caller: bytes) -> Connection:
        """Answer the greeting of a worker. ``caller`` is empty for a probe. Raises Unreachable."""
        peer, connection, challenge = attempt.peer, attempt.connection, attempt.challenge.result()
        connection.peer = _describe(peer.name, peer.route)
        if not connection.open:
            raise peer._ended()
        if challenge.version != VERSION:
            connection.close()
            refusal = OtherVersion(
                f"the worker {connection.peer} speaks version {challenge.version} of the protocol, this process "
                f"{VERSION}: run the same version of quorate"
            )
            refusal.stamp = challenge.stamp
            raise refusal
        connection.trusted = True
        proof = compute_proof(self._secret, challenge.nonce, self._app)
        # Skip the checks for a probe, which sends no requests, and for the tunnel, which leads only to workers that use
        # the same database.
        vetting = self._vetting if caller and not peer.is_tunneled else None
        wants_stamp = vetting is not None and vetting.wants_stamp(peer.name, challenge.stamp)
        connection.greet(Hello(self._app, self._name, proof, caller, next(self._numbers), wants_stamp))
        if vetting is not None:
            peer.channel = connection
            try:
                await self._check_cluster(vetting, peer, challenge.stamp, wants_stamp)
            except BaseException:
                connection.close()
                raise
        return connection

    async def _check_cluster(self, vetting: Vetting, peer: Peer, stamp: bytes, has_asked: bool) -> None:
        """Raise Unreachable unless a worker uses the cluster of this process."""
        self._checking_stamps.add(peer.route)
        try:
            has_passed = await asyncio.wait_for(vetting.check(peer, stamp, has_asked=has_asked), STAMP_CHECK_SECONDS)
        except (TimeoutError, QuorateError) as error:
            why = str(error) or f"no answer within {STAMP_CHECK_SECONDS:g} s"
            raise StampUnavailable(
                f"cannot check that the worker {peer.name} at {peer.address} uses this cluster: {why}"
            ) from None
        finally:
            self._checking_stamps.discard(peer.route)
        if peer.has_ended:
            raise peer._ended()
        if not has_passed:
            refusal = OtherCopy(
                f"the worker {peer.name} at {peer.address} belongs to another copy of the app {self._app}, as after a "
                "restore of a backup, so nothing was sent to it: start a worker with this URL"
            )
            refusal.stamp = stamp
            raise refusal

    def check(self, routes: Callable[[], set[str]]) -> None:
        """Close the connections to workers that have left the table, unless they return to it or close first.

        The session of such a worker has ended. It may be paused or cut off, and its connection would stay open for a
        long time.
        """
        self.by_worker.clear()
        current = routes()
        self._router.keep_only(current)
        self.direct_routes = {route for route in self.direct_routes if route in current or route in self._peers}
        self._caller_ids = {
            route: id for route, id in self._caller_ids.items() if route in current or route in self._peers
        }
        for peer in (*self._peers.values(), *self._replaced):
            if peer.route not in current and peer not in self._gone:
                self._gone.add(peer)
                asyncio.get_running_loop().call_later(GONE_SECONDS, self._give_up, peer, routes)

    def _give_up(self, peer: Peer, routes: Callable[[], set[str]]) -> None:
        self._gone.discard(peer)
        if peer.route not in routes() and isinstance(peer.channel, Connection) and peer.channel.open:
            peer.channel.abort("its session has ended")

    async def drain(self) -> None:
        """Wait a moment for casts that have not left this process yet."""
        for peer in list(self._peers.values()):
            if isinstance(peer.channel, Connection):
                await peer.channel.drain(CONNECT_SECONDS)

    async def close(self) -> None:
        """Close all connections, and wait for their sockets: the event loop may end next."""
        self._ticker.cancel()
        self._idle_ticks = 0  # so that nothing resumes the ticks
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
