"""Finds out whether the process of a worker still exists, without the help of its event loop or its GIL.

A running worker greets each new connection with its id. The kernel of a frozen one still accepts the connection, holds
it, and resets it when the process dies.

===================================================  =========================================
what happens at the worker's address                 sign
===================================================  =========================================
the worker greets, or a connection stays open        alive
a refusal, or another worker greets                  ended on the same machine, else silent
no connection, or several that end without greeting  silent
===================================================  =========================================

A single report of "silent" or "ended" may give attempts away, so every doubt is resolved here before a report.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, cast, final

import msgspec

from quorate._process.fork_delay import delay_forks
from quorate._process.system import TCP_KEEPIDLE
from quorate.app.core.records.processes import LifeSign, WorkerProcess, process_id
from quorate.app.core.records.wire import Challenge, decode_greeting
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.listener import set_keepalive
from quorate.app.transport.machines import describe_machine, has_taken_over_node, is_same_network
from quorate.engine.addresses import split_address

__all__ = ["LifeSigns"]

TICK_SECONDS: Final = 0.05
"""The length of a tick, the unit in which this module counts its waits.

A stall of this process uses up only one tick, so the stall cannot make another worker seem silent.
"""
RETRY_TICKS: Final = 5
"""The wait before the next connection attempt. The kernel would resend a lost packet only after a second."""
FIRST_TRIES: Final = 2
"""How many connection attempts are made to a process that is not known to be alive.

The number is low, because each attempt delays the recovery from the loss of a machine.
"""
LATER_TRIES: Final = 8
"""How many connection attempts are made to a process that was alive at the last check."""
HOLD_TICKS: Final = 5
"""How long a connection must stay open to count as a sign of life.

Connecting is not enough, because a proxy accepts connections even if nothing listens behind it.
"""
HANG_UPS_MAX: Final = 3
"""How many connections in a row may end without a sign of life before the process is reported as "silent"."""
PROXY_TICKS: Final = 160
"""How long a proxy may hold a connection while it retries a closed port. HAProxy does so for three seconds.

A connection that ends later has more likely met the proxy's idle timeout, in front of a frozen worker.
"""
FALSE_SIGNS_MAX: Final = 2
"""How many connections in a row may count as a sign of life, and then end within ``PROXY_TICKS`` without a greeting.

The process is then reported as "silent", until a connection outlasts that time.
"""
PAUSE_SECONDS: Final = 1.0
"""The time between two checks, unless a connection is held open."""
KEEPALIVE: Final = {TCP_KEEPIDLE: 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 1, "TCP_USER_TIMEOUT": 2000}
"""The TCP options of a connection that is held open to a frozen process.

They break the connection two seconds after the other kernel's last answer. The process is then checked again.
"""

_HEADER_BYTES: Final = 4
_READ_BYTES: Final = 4096
_UNFINISHED_GREETING: Final = (32).to_bytes(_HEADER_BYTES, "little") + b"\r\n\r\n"
"""The partial frame that a probe sends. A worker waits for the rest, but most other servers hang up.

If the probe sent nothing, an unrelated server on the same port would keep the connection open, and look like a frozen
worker.
"""


@dataclasses.dataclass
class _Findings:
    """What the probes of one process have found so far."""

    on_sign: Callable[[LifeSign], None]
    latest: LifeSign = "unknown"
    false_signs: int = 0

    def report(self, sign: LifeSign) -> None:
        if sign != self.latest:
            self.latest = sign
            self.on_sign(sign)


@final
class LifeSigns:
    """Watches the ports of workers that have no session.

    ``target`` is the argument of ``app.run()``. ``is_forwarded`` says that this worker's address may lead through a
    proxy.
    """

    def __init__(
        self, target: object = None, encryption: Encryption | None = None, *, is_forwarded: bool = False
    ) -> None:
        self.machine: Final = describe_machine(target, is_forwarded=is_forwarded)
        self._encryption = encryption

    async def watch(self, process: WorkerProcess, on_sign: Callable[[LifeSign], None]) -> None:
        """Report each change in the signs of a process until this coroutine is canceled."""
        findings = _Findings(on_sign)
        if has_taken_over_node(self.machine, process.machine):
            findings.report("ended")
        while findings.latest != "ended":
            await asyncio.sleep(await self._check_process(process, findings))
        await asyncio.get_running_loop().create_future()

    async def _check_process(self, process: WorkerProcess, findings: _Findings) -> float:
        """Probe a process, report its sign of life, and return the seconds until the next check."""
        # A refusal proves the end of a process only on the same machine. Elsewhere, a firewall may refuse the
        # connection, or the same private address may lead to another machine.
        gone: LifeSign = "ended" if is_same_network(self.machine, process.machine) else "silent"
        tries = LATER_TRIES if findings.latest == "alive" else FIRST_TRIES
        for _ in range(HANG_UPS_MAX):
            try:
                probe = await self._connect(process, tries)
            except OSError as error:
                findings.report(gone if isinstance(error, ConnectionRefusedError) else "silent")
                return PAUSE_SECONDS
            with contextlib.closing(probe):
                if is_held := not await _wait_ticks(probe.peer_id, HOLD_TICKS):
                    await _hold(probe, findings)
            if (peer_id := probe.peer_id.result()) is not None:
                findings.false_signs = 0
                findings.report("alive" if peer_id == process.id else gone)
                return PAUSE_SECONDS
            if findings.false_signs >= FALSE_SIGNS_MAX:
                break
            if is_held:
                return 0.0
            await asyncio.sleep(TICK_SECONDS)
        findings.report("silent")
        return PAUSE_SECONDS

    async def _connect(self, process: WorkerProcess, tries: int) -> _Probe:
        """Make several overlapping connection attempts, and return the first that succeeds. Raises OSError."""
        loop = asyncio.get_running_loop()
        first: asyncio.Future[_Probe | None] = loop.create_future()  # None stands for a refusal

        async def try_once(probe: _Probe) -> None:
            outcome: _Probe | None = probe
            try:
                host, port = split_address(process.address)
                await loop.create_connection(lambda: probe, host, port or 0)
            except ConnectionRefusedError:
                outcome = None
            except OSError, ValueError:  # a route or a name may be missing only for a moment
                return
            if not first.done():
                first.set_result(outcome)

        started: dict[_Probe, asyncio.Task[None]] = {}
        try:
            for _ in range(tries):
                probe = _Probe(process.is_encrypted, self._encryption)
                started[probe] = loop.create_task(try_once(probe))
                if await _wait_ticks(first, RETRY_TICKS):
                    if (connected := first.result()) is None:
                        raise ConnectionRefusedError
                    del started[connected]
                    return connected
            raise TimeoutError
        finally:
            for probe, task in started.items():
                task.cancel()
                probe.close()


@final
class _Probe(asyncio.BufferedProtocol):
    """A connection that reads a worker's greeting, and hangs up before the worker would log it as an unknown client.

    It runs TLS itself, because asyncio hides a connection until the end of its handshake, which needs the worker's GIL.
    """

    def __init__(self, is_encrypted: bool, encryption: Encryption | None) -> None:
        self.peer_id: Final[asyncio.Future[str | None]] = asyncio.get_running_loop().create_future()
        """Resolves when the connection ends, with the process id from the greeting, or None without a greeting."""
        self.can_be_held = False
        """Whether the connection needs no timeout, because it ends if the process wakes up or its machine vanishes."""
        self.has_peer_hung_up = False
        """Whether the connection was closed or reset, as opposed to broken by lost packets."""
        self._is_encrypted = is_encrypted
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._received = b""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        if is_encrypted and encryption is not None:
            self._tls = encryption.connecting.wrap_bio(self._incoming, self._outgoing)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._tls is not None:
            self._decrypt(self._tls, b"")  # begins the handshake
        elif self._is_encrypted:
            return  # without the certificate, the probe can only check that the port is open
        else:
            self._transport.write(_UNFINISHED_GREETING)
        connected: socket.socket | None = transport.get_extra_info("socket")
        self.can_be_held = connected is not None and set_keepalive(connected, KEEPALIVE)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._buffer[:nbytes])
        try:
            self._received += data if self._tls is None else self._decrypt(self._tls, data)
            end = _HEADER_BYTES + int.from_bytes(self._received[:_HEADER_BYTES], "little")
            if len(self._received) < end <= _READ_BYTES:
                return
            greeting = decode_greeting(self._received[_HEADER_BYTES:end])
        except ssl.SSLError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            self.close()
        else:
            self.close(process_id(greeting.stamp) if isinstance(greeting, Challenge) else None)

    def _decrypt(self, tls: ssl.SSLObject, data: bytes) -> bytes:
        assert self._transport is not None, "there is a connection"
        self._incoming.write(data)
        try:
            with delay_forks():
                return tls.read(_READ_BYTES)
        except ssl.SSLWantReadError:
            self._transport.write(self._outgoing.read())
            return b""

    def connection_lost(self, error: Exception | None) -> None:
        self.has_peer_hung_up = error is None or isinstance(error, ConnectionError)
        self.close()

    def close(self, peer_id: str | None = None) -> None:
        """End the connection. May be called again."""
        if not self.peer_id.done():
            self.peer_id.set_result(peer_id)
        if self._transport is not None:
            self._transport.close()


async def _hold(probe: _Probe, findings: _Findings) -> None:
    """Report a connection that stays open as a sign of life, and wait for its end."""
    if findings.false_signs < FALSE_SIGNS_MAX:
        findings.report("alive")
    if not probe.can_be_held:
        await asyncio.wait([probe.peer_id], timeout=PAUSE_SECONDS)
    elif await _wait_ticks(probe.peer_id, PROXY_TICKS):
        findings.false_signs += probe.has_peer_hung_up
    else:
        findings.false_signs = 0
        findings.report("alive")
        await asyncio.wait([probe.peer_id])


async def _wait_ticks(future: asyncio.Future[Any], ticks: int) -> bool:
    """Return whether a future is done within a number of ticks."""
    for _ in range(ticks):
        if not future.done():
            await asyncio.wait([future], timeout=TICK_SECONDS)
    return future.done()
