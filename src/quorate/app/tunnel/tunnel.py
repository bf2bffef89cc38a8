"""Moves the packets of all streams of a process through the database.

One task, the *pump*, runs one statement at a time. Each statement stores what all streams have gathered since the
previous one, and takes what has arrived. The pump and its connection exist only while there are streams.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import math
import os
import socket
from collections import defaultdict
from collections.abc import Callable
from typing import Final, final

import msgspec

from quorate._process.system import lease_clock
from quorate.app.common.forks import close_in_forks
from quorate.app.core.records.processes import process_id
from quorate.app.tunnel.line import Fetch, TunnelConnection
from quorate.app.tunnel.stream import Packet, TunnelStream, reset_packet
from quorate.errors import ConfigError, QuorateError, Unreachable
from quorate.postgres.url import DatabaseUrl

__all__ = ["SILENT_SECONDS", "Tunnel"]

VERSION: Final = 1
"""The version of the row format. A row is a MessagePack array of the version, the sender's id and the packets."""
STATEMENT_BYTES: Final = 4 << 20
"""The soft limit on the data in one statement. Once it is reached, the remaining streams wait for the next."""
POLL_SECONDS: Final = (0.002, 0.2)
"""The shortest and longest polling interval without notifications. The interval grows while no packets flow."""
IDLE_SECONDS: Final = 2.0
"""The polling interval while notifications work."""
KEEPALIVE_SECONDS: Final = 10.0
"""How often each stream sends a keepalive packet, for which the receiver is not notified.

Keepalives are numbered like other packets, so they also reveal that the previous packet was lost.
"""
SILENT_SECONDS: Final = 60.0
"""How long a stream may receive no packet before it is closed. Unlike TCP, the tunnel gets no reset if a peer dies."""
SUSPENDED_SECONDS: Final = SILENT_SECONDS - 2 * KEEPALIVE_SECONDS
"""How long this process may be suspended before it has to assume that its peers have closed its streams."""
LINGER_SECONDS: Final = 5.0
"""How long the pump outlasts its last stream."""
RETRY_SECONDS: Final = 0.2
"""The pause after a statement has failed because the database is unreachable."""
REFUSAL_SECONDS: Final = 2.0
"""The pause after a statement has failed for any other reason, such as a missing privilege."""
PERSISTENT_ERROR_SECONDS: Final = 5.0
"""How long statements must keep failing before the error is logged and shown in the status."""
CLOSE_SECONDS: Final = 2.0
"""How long a process that leaves waits for its last packets to be stored."""

_decode_row: Final = msgspec.msgpack.Decoder(tuple[int, str, list[Packet]]).decode

_log = logging.getLogger("quorate.app")


@final
class Tunnel:
    """The streams of one process. The tunnel connects to the database only when it is used."""

    def __init__(self, url: DatabaseUrl) -> None:
        self.url: Final = url
        self.stamp_id: Final = os.urandom(16)
        self.id: Final = process_id(self.stamp_id)
        """The address of this process in the tunnel. A worker greets with the same id at its port."""
        self.accept: Callable[[socket.socket, str], None] | None = None
        """Set in a worker. Called with the socket of each incoming stream, and a description of the stream's origin."""
        self.stays_open = False
        """Whether the pump goes on without streams."""
        self.obstacle = ""
        """Why this process cannot use the table, or an empty string if no problem is known."""
        self.persistent_error = ""
        """The error of statements that keep failing."""
        self.fallback_fetch: Fetch | None = None
        """Runs statements while the tunnel's own connection is not open; see :class:`TunnelConnection`."""
        self._failing_since = math.inf
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, TunnelStream] = {}
        self._due: dict[TunnelStream, bool] = {}
        """The streams that have a packet to send. The value says whether the receiver has to be notified."""
        self._resets: dict[int, str] = {}
        """Maps the id of each broken stream to the process that still has to be sent a reset."""
        self._waiters: list[asyncio.Future[str]] = []
        """Futures that resolve after the next statement, with its error or an empty string."""
        self._refusal = ""
        self._wake = asyncio.Event()
        self._pump: asyncio.Task[None] | None = None
        self._linger_seconds = LINGER_SECONDS
        self._has_logged = False
        self._suspension_count, self._running_at = 0, lease_clock()

    async def connect(self, process: str) -> socket.socket:
        """Return a socket to a process. If that process is gone, the socket just receives nothing. Raises OSError."""
        if reason := self.obstacle or self._refusal:
            raise ConnectionError(reason)
        stream, outer = self._add_stream(int.from_bytes(os.urandom(7), "big") + 1, process)
        self._schedule_packet(stream)
        self._waiters.append(stored := self._loop.create_future())
        self.open()
        try:
            if reason := await stored:
                raise ConnectionError(reason)
        except BaseException:
            outer.close()
            raise
        return outer

    def count_suspensions(self) -> int:
        """Return how many times this process was suspended for more than ``SUSPENDED_SECONDS``.

        Some hosting services suspend a process between requests.
        """
        before, self._running_at = self._running_at, lease_clock()
        self._suspension_count += self._running_at - before > SUSPENDED_SECONDS
        return self._suspension_count

    def note_outcome(self, error: QuorateError | None) -> None:
        """Update ``persistent_error`` after a statement."""
        self._failing_since = math.inf if error is None else min(self._failing_since, self._loop.time())
        if error is None:
            self.persistent_error = ""
        elif not self.persistent_error and self._loop.time() >= self._failing_since + PERSISTENT_ERROR_SECONDS:
            advice = "; restart a worker, which creates the table again" if isinstance(error, ConfigError) else ""
            self.persistent_error = f"{error}{advice}"
            _log.warning("the tunnel does not work: %s", self.persistent_error)

    def log_use(self, reason: str) -> None:
        """Log once that this process uses the tunnel."""
        if not self._has_logged:
            self._has_logged = True
            _log.info("using the tunnel through the database %s, because %s", self.url.shown, reason)

    @property
    def is_open(self) -> bool:
        """Whether the pump runs."""
        return self._pump is not None

    def open(self) -> None:
        """Start the pump unless it runs."""
        if self._pump is None:
            # The pump outlives the call that has started it, and must not keep that call's context.
            self._pump = contextvars.Context().run(self._loop.create_task, self._run())

    async def close(self) -> None:
        """Send the remaining data of the closed sockets, and disconnect from the database."""
        self.obstacle, self.stays_open, self._linger_seconds = "this process has left the app", False, 0.0
        if (pump := self._pump) is None:
            return
        self._wake.set()
        try:
            if self._streams:
                await asyncio.wait([pump], timeout=CLOSE_SECONDS)
        finally:
            pump.cancel()
            await asyncio.wait([pump])

    def _add_stream(self, id: int, process: str) -> tuple[TunnelStream, socket.socket]:
        inner, outer = socket.socketpair()
        close_in_forks(inner)
        close_in_forks(outer)
        stream = self._streams[id] = TunnelStream(id, process, inner, self._schedule_packet)
        return stream, outer

    def _schedule_packet(self, stream: TunnelStream) -> None:
        self._due[stream] = True
        self._wake.set()

    # The pump

    async def _run(self) -> None:
        connection = TunnelConnection(self.url, self.id, self._wake.set, self.fallback_fetch)
        shortest, longest = POLL_SECONDS
        pause, used_at, checked_at = shortest, self._loop.time(), self._loop.time()
        try:
            while True:
                self._wake.clear()
                self.count_suspensions()
                was_needed, started_at = self._is_needed, self._loop.time()
                try:
                    pause = shortest if await self._exchange(connection) else min(1.5 * pause, longest)
                except QuorateError as error:
                    await self._recover(error)
                if started_at >= checked_at + KEEPALIVE_SECONDS:
                    checked_at = started_at
                    self._keep_alive(started_at)
                used_at = self._loop.time() if was_needed else used_at
                if not self._is_needed and self._loop.time() >= used_at + self._linger_seconds:
                    return
                if not (self._due or self._resets or self._wake.is_set()):
                    alarm = self._loop.call_later(
                        IDLE_SECONDS if connection.gets_notifications else pause, self._wake.set
                    )
                    await self._wake.wait()
                    alarm.cancel()
        finally:
            self._pump = None
            self._break_streams("the tunnel is closed")
            connection.close()

    @property
    def _is_needed(self) -> bool:
        return bool(self.stays_open or self._streams or self._resets)

    async def _exchange(self, connection: TunnelConnection) -> bool:
        """Run one statement, and return whether it has carried more than keepalives."""
        packets: dict[str, list[Packet]] = defaultdict(list)
        resets, waiter_count, size = dict(self._resets), len(self._waiters), 0
        for id, process in resets.items():
            packets[process].append(reset_packet(id))
        woken, ended = set(packets), []
        while self._due and size < STATEMENT_BYTES:
            is_urgent = self._due.pop(stream := next(iter(self._due)))
            if stream.is_closed:
                ended.append(stream)
            if (packet := stream.take_packet()) is not None:
                packets[stream.process].append(packet)
                size += len(packet.data)
                if is_urgent:
                    woken.add(stream.process)
        rows = {process: msgspec.msgpack.encode((VERSION, self.id, own)) for process, own in packets.items()}
        taken = await connection.exchange(rows, woken)
        self.note_outcome(None)
        for id in resets:
            del self._resets[id]
        for stream in ended:
            del self._streams[stream.id]
        self._answer_waiters(waiter_count, "")
        return sum(map(self._receive, taken)) > 0 or bool(woken)

    def _receive(self, row: bytes) -> int:
        """Pass the packets of a row to their streams, and return how many bytes they had."""
        try:
            version, sender, packets = _decode_row(row)
        except msgspec.DecodeError, UnicodeDecodeError:
            return 0
        for packet in packets if version == VERSION else ():
            stream = self._streams.get(packet.stream)
            if stream is None and packet.stream < 0 and packet.number == 0 and self.accept is not None:
                with contextlib.suppress(OSError):  # there are no free descriptors
                    stream, outer = self._add_stream(packet.stream, sender)
                    self.accept(outer, f"{sender} in the tunnel")
            if stream is not None:
                stream.receive(packet)
            elif not packet.is_last:
                self._resets[packet.stream] = sender
        return sum(len(packet.data) for packet in packets)

    def _keep_alive(self, read_at: float) -> None:
        for stream in self._streams.values():
            self._due.setdefault(stream, False)
            if stream.heard_at + SILENT_SECONDS < read_at:
                stream.close()

    async def _recover(self, error: QuorateError) -> None:
        """End all streams, because any of them may have lost a packet, and pause."""
        _log.debug("the connections through the tunnel have ended: %s", error)
        self.note_outcome(error)
        self._break_streams(str(error))
        self._refusal = "" if isinstance(error, Unreachable) else str(error)
        await asyncio.sleep(REFUSAL_SECONDS if self._refusal else RETRY_SECONDS)
        self._refusal = ""
        self._wake.set()

    def _break_streams(self, reason: str) -> None:
        for stream in self._streams.values():
            stream.close()
            # Reset only streams whose peer has answered. Otherwise each failed connection attempt during an outage
            # would add a reset.
            if stream.received_packets:
                self._resets[stream.id] = stream.process
        self._streams.clear()
        self._due.clear()
        self._answer_waiters(len(self._waiters), reason)

    def _answer_waiters(self, count: int, error: str) -> None:
        for waiter in self._waiters[:count]:
            if not waiter.done():
                waiter.set_result(error)
        del self._waiters[:count]
