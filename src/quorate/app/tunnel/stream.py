"""One end of a connection through the tunnel. It turns the bytes of a local socket into packets, and back.

Packets are numbered and never repeated, so a gap ends the stream. A sender stops reading its socket while
``WINDOW_BYTES`` have not reached the socket at the other end. That bounds both the table and the receiver's memory, and
a reader that stalls holds up only its own stream.

This module does not know the database.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Final, final

import msgspec

__all__ = ["Packet", "TunnelStream", "reset_packet"]

WINDOW_BYTES: Final = 512 << 10
READ_BYTES: Final = 64 << 10


class Packet(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The next bytes of a stream. The first packet of the connecting end opens the stream."""

    stream: int
    """The id of the receiving end. The connecting end has a positive id, and the accepting end has the negated id."""
    number: int
    data: bytes = b""
    delivered: int = 0
    """The acknowledgment: how many bytes of the opposite direction the sender has written to its socket."""
    is_last: bool = False


def reset_packet(own_id: int) -> Packet:
    """Return the packet that tells the other end that this end is gone. Its number is always out of sequence."""
    return Packet(-own_id, -1, is_last=True)


@final
class TunnelStream:
    """One end of a stream, whose other end is in ``process``.

    It owns the socket ``local``, and calls ``on_packet_due`` when :meth:`take_packet` should be called.
    """

    def __init__(
        self, id: int, process: str, local: socket.socket, on_packet_due: Callable[[TunnelStream], None]
    ) -> None:
        self.id: Final = id
        self.process: Final = process
        self._loop = asyncio.get_running_loop()
        self.heard_at = self._loop.time()
        self.received_packets = self._sent_packets = 0
        self._socket = local
        self._on_packet_due = on_packet_due
        self._outgoing: list[bytes] = []
        self._incoming = bytearray()
        self._read_bytes = self._confirmed_bytes = 0
        """How many bytes were read from the socket, and how many of them the other end has delivered."""
        self._delivered_bytes = self._reported_bytes = 0
        """How many bytes were written to the socket, and how many of them the other end knows of."""
        self._has_last_packet = False
        local.setblocking(False)
        self._loop.add_reader(local.fileno(), self._read)

    @property
    def is_closed(self) -> bool:
        """Whether the socket is closed. The next packet is then the last one."""
        return self._socket.fileno() < 0

    def close(self) -> None:
        """Close the socket. The bytes that were read from it are still sent."""
        if not self.is_closed:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            with contextlib.suppress(OSError):  # a fork that skipped Python's hooks may still have the socket open
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
            self._on_packet_due(self)

    # From the socket to the other end

    @property
    def _room(self) -> int:
        return WINDOW_BYTES - (self._read_bytes - self._confirmed_bytes)

    def _read(self) -> None:
        try:
            data = self._socket.recv(min(self._room, READ_BYTES))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.close()
            return
        self._outgoing.append(data)
        self._read_bytes += len(data)
        if not self._room:
            self._loop.remove_reader(self._socket.fileno())
        self._on_packet_due(self)

    def take_packet(self) -> Packet | None:
        """Return the next packet, which may be empty, or None if the other end has closed."""
        data, self._outgoing = b"".join(self._outgoing), []
        if self._has_last_packet:
            return None
        self._sent_packets += 1
        self._reported_bytes = self._delivered_bytes
        return Packet(-self.id, self._sent_packets - 1, data, self._delivered_bytes, self.is_closed)

    # From the other end to the socket

    def receive(self, packet: Packet) -> None:
        """Write the bytes of a packet to the socket. An invalid packet closes the stream."""
        if self.is_closed or self._has_last_packet:
            return
        self._has_last_packet = packet.is_last
        if (
            packet.number != self.received_packets
            or len(self._incoming) + len(packet.data) > WINDOW_BYTES
            or not self._confirmed_bytes <= packet.delivered <= self._read_bytes
        ):
            self.close()
            return
        self.received_packets += 1
        self.heard_at = self._loop.time()
        if not self._room and packet.delivered > self._confirmed_bytes:
            self._loop.add_reader(self._socket.fileno(), self._read)
        self._confirmed_bytes = packet.delivered
        was_waiting = bool(self._incoming)
        self._incoming += packet.data
        if not was_waiting:
            self._write()

    def _resume_writing(self) -> None:
        self._loop.remove_writer(self._socket.fileno())
        self._write()

    def _write(self) -> None:
        try:
            size = self._socket.send(self._incoming) if self._incoming else 0
        except BlockingIOError:
            size = 0
        except OSError:  # the transport has closed its end: drop these bytes, but still read what it has written
            size = len(self._incoming)
        del self._incoming[:size]
        self._delivered_bytes += size
        if self._incoming:
            self._loop.add_writer(self._socket.fileno(), self._resume_writing)
        elif self._has_last_packet:
            self.close()
        if self._delivered_bytes - self._reported_bytes >= WINDOW_BYTES // 2:
            self._on_packet_due(self)
