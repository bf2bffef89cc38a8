"""Accepts sockets, and decides which of them may stay.

A socket is a *stranger* until its peer has proved the secret. There are few places for strangers, and a new one
replaces the oldest one of the host that has the most. Real callers greet at once, so a crowd of idle connections
neither uses up the descriptors nor keeps them out.

The servers of asyncio cannot do this: they accept without a limit, and hide a socket until its TLS handshake has ended.
This module does not read or write.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import resource
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, final

from quorate._process.fork_delay import delay_forks
from quorate._process.system import TCP_KEEPIDLE
from quorate.app.common.forks import close_in_forks

__all__ = ["Listener", "Visitor", "set_keepalive"]

CONNECTIONS_MAX: Final = 10_000
"""Highest number of accepted sockets. They also get at most three quarters of the descriptors of the process."""
STRANGERS_MAX: Final = 128
"""Highest number of strangers. They also get at most an eighth of the descriptors."""
GREETING_SECONDS: Final = 5.0
"""How long a socket may remain a stranger."""
STALL_SECONDS: Final = 0.25
"""How late the ``GREETING_SECONDS`` timer may fire. If it fires later, this worker was frozen, and restarts it."""
GRACE_SECONDS: Final = 1.0
"""A younger stranger is not replaced; new sockets wait in the kernel meanwhile. So a burst of real callers gets in."""
CROWD_GRACE_SECONDS: Final = 0.05
"""The grace period if a stranger had to be replaced within the last ``GRACE_SECONDS``. Real callers wait behind the
crowd, so it has to move quickly."""
BACKLOG: Final = 4096
ACCEPTS_PER_PASS: Final = 16
"""Limited so that a flood leaves time for calls, and for the greetings of the sockets before it."""
KEEPALIVE: Final = {TCP_KEEPIDLE: 60, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 6}
"""The idle connection of a machine that has vanished gives up its place after two minutes."""


@dataclass(eq=False, slots=True)
class Visitor:
    """An accepted socket."""

    socket: socket.socket
    host: str
    peer: str
    """The address, for messages."""
    accepted_at: float
    expiry: asyncio.TimerHandle | None = None
    """Set as long as it is a stranger."""

    @property
    def is_stranger(self) -> bool:
        """Whether its greeting is still awaited."""
        return self.expiry is not None

    def hang_up(self) -> None:
        """End the connection. Its transport sees that at any stage of a handshake, and closes the socket."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


@final
class Listener:
    """Passes each new socket to ``accepted``, which owns it from then on, and has to :meth:`release` it at its end."""

    def __init__(self, accepted: Callable[[Visitor], None], log_refusal: Callable[[str, str], None]) -> None:
        self._accepted = accepted
        self._log_refusal = log_refusal
        self._sockets: list[socket.socket] = []
        self._admitted: set[Visitor] = set()
        self._strangers: dict[str, list[Visitor]] = {}
        """The strangers by host, oldest first."""
        self._stranger_count = 0
        self._replaced_at = -math.inf
        self._pause_timer: asyncio.TimerHandle | None = None

    async def start(self, host: str, port: int) -> int:
        """Listen at all addresses of a host, and return the actual port. Raises OSError."""
        loop = asyncio.get_running_loop()
        addresses = await loop.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        failure = OSError("the host has no address")
        for family, _, _, _, address in dict.fromkeys(addresses):
            bound = (address[0], port, *address[2:])  # the same port at all addresses, also if the system chooses it
            try:
                with delay_forks():
                    close_in_forks(listening := socket.create_server(bound, family=family, backlog=BACKLOG))
            except OSError as error:
                if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):  # such as IPv6 that is turned off
                    self.close()
                    raise
                failure = error
            else:
                listening.setblocking(False)
                self._sockets.append(listening)
                port = listening.getsockname()[1]
        if not self._sockets:
            raise failure
        self._watch()
        return port

    def close(self) -> None:
        """Stop listening. Accepted sockets stay open."""
        while self._sockets:
            with self._sockets.pop() as listening:
                asyncio.get_running_loop().remove_reader(listening.fileno())

    def adopt(self, connected: socket.socket, peer: str) -> None:
        """Treat a tunnel's socket like an accepted socket. Only roles with rights on the tables can use the tunnel."""
        if len(self._admitted) + self._stranger_count < (connections_max := _limits()[0]):
            self._add(Visitor(connected, peer, peer, asyncio.get_running_loop().time()))
        else:
            connected.close()
            self._log_refusal(peer, f"this worker has its maximum of {connections_max} connections; see `ulimit -n`")

    def admit(self, visitor: Visitor) -> None:
        """Note that a stranger has proved the secret."""
        self.release(visitor)
        self._admitted.add(visitor)

    def release(self, visitor: Visitor) -> None:
        """Free the place of a socket. May be called again."""
        self._admitted.discard(visitor)
        if visitor.expiry is not None:
            visitor.expiry.cancel()
            visitor.expiry = None
            self._stranger_count -= 1
            self._strangers[visitor.host].remove(visitor)
            if not self._strangers[visitor.host]:
                del self._strangers[visitor.host]
            if self._pause_timer is not None:
                self._watch()

    def _watch(self) -> None:
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        for listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening.fileno(), self._accept, listening)

    def _pause(self, seconds: float) -> None:
        """Accept nothing for a while, or until the place of a stranger is free."""
        loop = asyncio.get_running_loop()
        for listening in self._sockets:
            loop.remove_reader(listening.fileno())
        self._pause_timer = loop.call_later(seconds, self._watch)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        connections_max, strangers_max = _limits()
        for _ in range(ACCEPTS_PER_PASS):
            places = min(strangers_max, connections_max - len(self._admitted))
            replaced = self._next_to_replace() if self._stranger_count >= places else None
            if replaced is not None and (grace := self._grace_left(replaced, loop.time())) > 0:
                self._pause(grace)
                return
            try:
                accepted, address = listening.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:  # usually the program itself has used up the descriptors
                self._log_refusal("a new caller", f"cannot accept it: {error}; see `ulimit -n`")
                if stranger := self._next_to_replace():
                    self._dismiss(stranger, "it has sent no handshake, and other connections are waiting")
                self._pause(CROWD_GRACE_SECONDS)
                return
            if not address:  # macOS also returns a connection that its peer has already reset
                accepted.close()
                continue
            if replaced is not None:
                self._replaced_at = loop.time()
                self._dismiss(replaced, "it has sent no handshake, and other connections are waiting")
            if places > 0:
                self._add(Visitor(accepted, address[0], str(address), loop.time()))
            else:
                accepted.close()
                self._log_refusal(
                    str(address), f"this worker has its maximum of {connections_max} connections; see `ulimit -n`"
                )

    def _add(self, visitor: Visitor) -> None:
        close_in_forks(visitor.socket)
        visitor.socket.setblocking(False)
        with contextlib.suppress(OSError):  # some systems refuse options if the peer is gone already
            visitor.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_keepalive(visitor.socket, KEEPALIVE)
        self._expire_later(visitor)
        self._strangers.setdefault(visitor.host, []).append(visitor)
        self._stranger_count += 1
        self._accepted(visitor)

    def _expire_later(self, stranger: Visitor) -> None:
        def expire() -> None:
            if loop.time() > deadline + STALL_SECONDS:
                self._expire_later(stranger)
            else:
                self._dismiss(stranger, "it sent no handshake in time")

        loop = asyncio.get_running_loop()
        deadline = loop.time() + GREETING_SECONDS
        stranger.expiry = loop.call_at(deadline, expire)

    def _next_to_replace(self) -> Visitor | None:
        """Return the oldest stranger of the host that has the most."""
        crowd = max(self._strangers.values(), key=lambda crowd: (len(crowd), -crowd[0].accepted_at), default=None)
        return crowd[0] if crowd else None

    def _grace_left(self, stranger: Visitor, now: float) -> float:
        is_crowded = now < self._replaced_at + GRACE_SECONDS
        return stranger.accepted_at + (CROWD_GRACE_SECONDS if is_crowded else GRACE_SECONDS) - now

    def _dismiss(self, stranger: Visitor, why: str) -> None:
        self.release(stranger)
        stranger.hang_up()
        self._log_refusal(stranger.peer, why)


def set_keepalive(connected: socket.socket, options: Mapping[str, int]) -> bool:
    """Enable TCP keepalive, skipping the options that this system lacks. Return whether that worked."""
    try:
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in options.items():
            if hasattr(socket, option):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    except OSError:
        return False
    return True


def _limits() -> tuple[int, int]:
    """Return the highest numbers of sockets and of strangers, by the current limit on descriptors."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if descriptors == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX, STRANGERS_MAX
    return min(CONNECTIONS_MAX, descriptors * 3 // 4), min(STRANGERS_MAX, descriptors // 8)
