"""The connection between two processes: greetings, long messages, and the bounds of its memory.

wire.py has the format, and the base class makes and splits the frames. Neither class interprets a message.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, cast, final

import msgspec

from quorate.app.core._core import LAST, PART, PART_BYTES, BaseConnection
from quorate.app.core.records.wire import Call, Greeting, Message, Publish, decode_greeting, encode_message
from quorate.app.transport.budget import Budget
from quorate.errors import LimitExceeded, Overloaded
from quorate.limits import VALUE_BYTES_MAX

__all__ = ["CLOSE_SECONDS", "Connection"]

MESSAGE_BYTES_MAX: Final = VALUE_BYTES_MAX + 65_536
"""Longest message: the largest value and its envelope."""
CLOSE_SECONDS: Final = 1.0
"""How long a peer may take to confirm the end of an encrypted connection."""
SEND_BYTES_MAX: Final = 4 * MESSAGE_BYTES_MAX
"""If more bytes wait for a slow peer, calls to it are refused, and calls from it wait."""
BATCH_MESSAGES_MAX: Final = 16
"""Highest number of long messages whose parts are sent in turns."""
BATCH_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX
"""After long messages of this size have begun, all of them are finished before the next one begins. So the peer
regularly has no incomplete message, and can serve other connections."""
PARTED_MAX: Final = 64
"""Highest number of incomplete long messages from one peer."""
PARTED_BYTES_MAX: Final = (BATCH_MESSAGES_MAX + 1) * MESSAGE_BYTES_MAX
"""The limit on their total size: a whole batch, plus a cast."""

_FRAME_HEADER: Final = struct.Struct("<I")
_PART_HEADER: Final = struct.Struct("<II")

_log = logging.getLogger("quorate.app")


@final
class Connection(BaseConnection, asyncio.BufferedProtocol):
    """A connection between two processes, opened by either side.

    ``greeted`` is called with the peer's greeting, and ``received`` with its messages once ``trusted`` is set.
    ``closed`` is called once at the end of every connection for which ``opened`` was called. Connections with the same
    ``budget`` share its memory.
    """

    def __init__(
        self,
        greeted: Callable[[Connection, Greeting], None],
        received: Callable[[list[Message]], None],
        closed: Callable[[Connection], None],
        opened: Callable[[Connection], None] | None = None,
        budget: Budget | None = None,
    ) -> None:
        self._budget = budget or Budget()
        super().__init__(received, self._budget.buffer)
        self.peer = ""
        """Name and address of the peer, for messages."""
        self.is_tunneled = False
        """Whether a worker has accepted this connection through the tunnel."""
        self.on_room: Callable[[], None] = lambda: None
        """Called when the connection is not congested any more."""
        self._greeted = greeted
        self._closed = closed
        self._opened = opened
        self._is_reading = True
        self._is_waiting = False
        """Whether the budget has no room for further parts."""
        self._parts: dict[int, bytearray] = {}
        self._long: deque[tuple[int, memoryview, int]] = deque()
        """Long messages that have not begun, each as (number, body, id)."""
        self._followers: dict[int, deque[tuple[int, memoryview, int]]] = {}
        """For the id of each long message, the later messages with that id, such as the rest of a stream."""
        self._batch: deque[tuple[int, memoryview, int]] = deque()
        """The rest of each long message that has begun."""
        self._batch_bytes = 0
        """Size of all long messages that have begun since the batch was last empty."""
        self._long_number = 0
        self._last: Message | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self._transport = cast(asyncio.Transport, transport)
        self.open = True
        self.peer = self.peer or str(transport.get_extra_info("peername"))
        if self._opened is not None:
            self._opened(self)

    def connection_lost(self, error: Exception | None) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self.open = False
        if self._transport is not None:
            self._transport.close()  # also if only the peer has closed a TLS transport
        self._long.clear()
        self._batch.clear()
        self._followers.clear()
        self._parts.clear()
        self._rest = b""
        self._budget.unsent_bytes -= self._unsent_bytes
        self._unsent_bytes = 0
        self._budget.release(self)
        self._closed(self)

    def close(self) -> None:
        """Close the connection after sending what is already written."""
        if self._transport is not None and self.open:
            self._flush()
            self._transport.close()
            self.open = False

    def abort(self, why: str) -> None:
        """Close the connection immediately because the peer violates the protocol or is gone."""
        if self.trusted:
            _log.warning("closed the connection with %s: %s", self.peer, why)
        else:
            self._budget.log_refusal(self.peer, why)
        self.open = False
        if self._transport is not None:
            self._transport.abort()

    # Sending

    def greet(self, greeting: Greeting) -> None:
        """Send the greeting."""
        assert self._transport is not None, "there is a connection"
        body = encode_message(greeting)
        self._transport.write(_FRAME_HEADER.pack(len(body)) + body)

    def _refuse_request(self, message: Message) -> None:
        if isinstance(message, (Call, Publish)):
            raise Overloaded(f"{self.peer} is not keeping up: {self._unsent_bytes} bytes wait for it; try again later")

    def send_last(self, message: Message) -> None:
        """Send a message after all others, long ones included."""
        if self._long or self._batch:
            self._last = message
        else:
            self.send(message)

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume reading."""
        self._update_reading(is_reading, self._is_waiting)

    def set_waiting(self, is_waiting: bool) -> None:
        """Pause or resume reading for the budget, independently of :meth:`set_reading`."""
        self._update_reading(self._is_reading, is_waiting)

    def _update_reading(self, is_reading: bool, is_waiting: bool) -> None:
        did_read, reads = self._is_reading and not self._is_waiting, is_reading and not is_waiting
        self._is_reading, self._is_waiting = is_reading, is_waiting
        if self._transport is not None and self.open and reads != did_read:
            (self._transport.resume_reading if reads else self._transport.pause_reading)()

    def keep_alive(self) -> None:
        """Keep both sides from giving up on a connection whose pings and answers are not read."""
        self.has_heard = True
        if not self._paused:
            self._write()  # a frame without messages is a sign of life too

    def _check_room(self) -> None:
        if self._transport is not None and self.open:
            was_congested = self.is_congested
            # The buffer counts only during a pause, because nothing else reports that it has drained.
            unsent = self._long_bytes + (self._transport.get_write_buffer_size() if self._paused else 0)
            self._budget.unsent_bytes += unsent - self._unsent_bytes
            self._unsent_bytes = unsent
            self.is_congested = unsent > SEND_BYTES_MAX or not self._budget.allows_unsent(unsent)
            if was_congested and not self.is_congested:
                self._loop.call_soon(self.on_room)

    def _send_long(self, body: bytes, id: int) -> None:
        if len(body) > MESSAGE_BYTES_MAX:
            raise LimitExceeded(
                f"a message of {len(body)} bytes is too long: at most {MESSAGE_BYTES_MAX} bytes fit; pass less, or use "
                "a @stream"
            )
        self._long_number = (self._long_number + 1) & 0xFFFFFFFF
        self._long_bytes += len(body)
        rest = memoryview(body)
        if not id:  # the caller of a cast cannot wait for it, so nothing may overtake it
            self._write()
            while rest:
                rest = self._write_part(self._long_number, rest)
        elif id in self._followers:
            self._followers[id].append((self._long_number, rest, id))
        else:
            self._followers[id] = deque()
            self._long.append((self._long_number, rest, id))
        self._check_room()

    def _write_parts(self) -> None:
        """Write one part of each long message of the batch."""
        waiting, batch = self._long, self._batch
        if not batch:
            self._batch_bytes = 0
        while waiting and len(batch) < BATCH_MESSAGES_MAX and self._batch_bytes + len(waiting[0][1]) <= BATCH_BYTES_MAX:
            self._batch_bytes += len(waiting[0][1])
            batch.append(waiting.popleft())
        for _ in range(len(batch)):
            if self._paused or not self.open:
                break
            number, rest, id = batch.popleft()
            if rest := self._write_part(number, rest):
                batch.append((number, rest, id))
            elif self._followers[id]:
                waiting.append(self._followers[id].popleft())
            else:
                del self._followers[id]
        if not waiting and not batch:
            if self._last is not None:
                last, self._last = self._last, None
                self.send(last)
        elif self.open and not self._paused and not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _write_part(self, number: int, data: memoryview) -> memoryview:
        """Write the next part of a long message, and return the rest."""
        assert self._transport is not None, "there is a connection"
        part, rest = data[:PART_BYTES], data[PART_BYTES:]
        flags = PART if rest else PART | LAST
        self._transport.write(_PART_HEADER.pack(flags | len(part) + 4, number) + part)
        self._long_bytes -= len(part)
        return rest

    async def drain(self, seconds: float) -> None:
        """Wait until the kernel has accepted all written data, for at most ``seconds``."""
        self._flush()
        deadline = self._loop.time() + seconds
        while self.open and self._transport is not None and self._transport.get_write_buffer_size():
            if self._loop.time() >= deadline:
                self.abort("it is not reading from the connection; casts to it may be lost")
            await asyncio.sleep(0.005)

    def pause_writing(self) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self._paused = True

    def resume_writing(self) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self._paused = False
        if not self._is_reading:  # the peer is reading its answers, so it has not stalled
            self._budget.note_progress(self)
        self._flush()

    # Receiving

    def _receive_greeting(self, body: bytes) -> None:
        try:
            greeting = decode_greeting(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._abort_unreadable(error)
        else:
            self._greeted(self, greeting)

    def _abort_unreadable(self, error: Exception) -> None:
        self.abort(f"it sent a message that cannot be read: {error}")

    def _joined(self, head: int, body: bytes) -> bytes:
        """Store a part. Returns the message once it is complete, else empty bytes."""
        if len(body) < 4:
            self.abort("it sent a part without a number")
            return b""
        number = int.from_bytes(body[:4], "little")
        kept = self._parts.setdefault(number, bytearray())
        size = len(body) - 4
        held = sum(map(len, self._parts.values())) + size
        if len(kept) + size > MESSAGE_BYTES_MAX or held > PARTED_BYTES_MAX or len(self._parts) > PARTED_MAX:
            self.abort("it sends more data in partial messages than is allowed")
            return b""
        kept += memoryview(body)[4:]
        message = bytes(self._parts.pop(number)) if head & LAST else b""
        self._budget.hold(self, held - len(message), size)
        return message

    def __repr__(self) -> str:
        return f"<Connection with {self.peer}, {'open' if self.open else 'closed'}>"
