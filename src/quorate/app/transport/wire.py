"""Messages between workers, and the connection that carries them.

A frame is a header of four bytes, little-endian, and a body. The first frame in each direction is a greeting. After
that, the header is the length of the body, and the body is a list of messages in MessagePack that were sent during one
pass of the event loop. So many messages share one write, one read and one call of the decoder. A message of more than
``PART_BYTES`` is sent in parts, so that it does not delay the others. The header of a part has its highest bit set, and
its body begins with the number of the message. All sizes are checked before anything is stored, and a peer that has not
greeted may send nothing else. budget.py bounds the memory of all connections together.

This module does not interpret the messages.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, TypeAlias, cast, final

import msgspec

from quorate.app.model.context import IdempotencyKey
from quorate.app.model.slots import Slot
from quorate.app.transport.budget import Budget
from quorate.errors import LimitExceeded, Overloaded
from quorate.limits import VALUE_BYTES_MAX

__all__ = [
    "PING",
    "VERSION",
    "Call",
    "Cancel",
    "Challenge",
    "Connection",
    "Credit",
    "End",
    "Extra",
    "Failure",
    "Greeting",
    "HandOver",
    "Hello",
    "Message",
    "Publish",
    "Reply",
    "SendAnswer",
    "compute_proof",
]

VERSION: Final = 1
"""Receivers ignore further fields at the end of a message, so adding one needs no new version."""
PING: Final = ""
"""The method of a call that only asks for a sign of life. Workers of every version refuse it at once."""
MESSAGE_BYTES_MAX: Final = VALUE_BYTES_MAX + 65_536
"""Longest message: the largest value and its envelope."""
GREETING_BYTES_MAX: Final = 4096
"""Longest message from a peer that is not authenticated yet."""
CLOSE_SECONDS: Final = 1.0
"""How long a peer may take to confirm the end of an encrypted connection."""
PART_BYTES: Final = 65_536
FRAME_BYTES_MAX: Final = 2 * PART_BYTES + 16
"""Longest frame: a message is added as long as the frame is not longer than a part."""
FIRST_FRAME_MESSAGES: Final = 16
FRAME_MESSAGES_MAX: Final = 64
"""The most messages in a frame. The first frame of a pass is short, and each further one twice as long, so that the
peer works on one while this process makes the next."""
SEND_BYTES_MAX: Final = 4 * MESSAGE_BYTES_MAX
"""If more bytes wait for a slow peer, calls to it are refused, and calls from it wait."""
CREDITS: Final = 16
"""How many values of a stream are sent before its caller has requested more."""
BATCH_MESSAGES_MAX: Final = 16
"""Highest number of long messages whose parts are sent in turns."""
BATCH_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX
"""After long messages of this size have begun, all of them are finished before the next one begins. So the peer has
no incomplete message now and then, and can turn to other connections. Quorate 0.2 sends without such pauses."""
PARTED_MAX: Final = 64
"""Highest number of incomplete long messages from one peer. Quorate 0.1 uses all of them."""
PARTED_BYTES_MAX: Final = (BATCH_MESSAGES_MAX + 1) * MESSAGE_BYTES_MAX
"""Their size together: what Quorate 0.2 sends in turns, and a cast."""

_PART: Final = 1 << 31
_LAST: Final = 1 << 30
_FRAME_HEADER: Final = struct.Struct("<I")
_LIST_HEADER: Final = struct.Struct(">BI")
"""Header of a list in MessagePack: 0xDD and the number of items."""
_PART_HEADER: Final = struct.Struct("<II")

_log = logging.getLogger("quorate.app")


class Challenge(msgspec.Struct, array_like=True, gc=False, tag=0, frozen=True):
    """First message of the listening side."""

    version: int
    nonce: bytes


class Hello(msgspec.Struct, array_like=True, gc=False, tag=1, frozen=True):
    """Answer of the connecting side. ``proof`` shows that it can read the app's secret in the cluster."""

    app: str
    name: str
    proof: bytes
    caller: bytes = b""
    """A random id of the connecting side, if the connection is for calls."""
    number: int = 0
    """The connection replaces those of the same caller with a lower number."""


class Extra(msgspec.Struct, array_like=True, gc=False):
    """The parts of a call that most calls do not have."""

    headers: dict[str, str] | None = None
    retention: float = 0.0
    """For how many seconds the call may be repeated, if that is longer than its deadline."""
    digest: bytes = b""
    message: bytes = b""
    """The name of a message in the outbox of its sender."""
    skip: bool = False
    """The sender gives up on the message. The reply says whether it never took effect; it cannot do so later."""
    after: int = 0
    """The message may run only if the one with this sequence number has. Only for workers with ``orders_messages``."""
    inherited: int = 0
    """How many messages of this batch, from this one on, may have been running when a worker died."""
    still_open: tuple[int, ...] = ()
    is_for_message: bool = False
    request_digest: bytes = b""
    """See :class:`CallId` for these three."""
    sender: tuple[str, Slot, bytes] | None = None
    """The component, slot and key that have sent the message, if the app releases receipts."""


class Call(msgspec.Struct, array_like=True, gc=False, tag=2):
    """A call, a cast (``id`` 0) or the start of a stream. The id is assigned when the message is sent."""

    id: int
    method: str
    """With the name of the component: ``Cart.add``."""
    key: bytes
    slot: Slot
    epoch: int
    seconds: float
    """Time that is left until the deadline of the caller."""
    arguments: bytes
    chain: tuple[str, ...] = ()
    idempotency_key: IdempotencyKey | None = None
    extra: Extra | None = None
    sent_at: float = 0.0
    """By the caller's monotonic clock. The worker learns from it how long the call has waited in buffers."""
    lowest_of_key: int = 0
    """See :class:`CallId`."""
    signature: bytes = b""
    """Of the caller's version of the method; see ``model/signatures.py``."""


class Reply(msgspec.Struct, array_like=True, gc=False, tag=3, frozen=True):
    """The result of a method, or one value of a stream."""

    id: int
    value: msgspec.Raw
    is_open: bool = False
    """Whether nested idempotent calls may still be running."""


class Failure(msgspec.Struct, array_like=True, gc=False, tag=4, frozen=True):
    """The reason why a call failed: the name of an error class, its message, and the exception that the component
    raised. If the slot has moved, ``worker`` and ``epoch`` are those of its next owner, as far as they are known."""

    id: int
    error: str
    message: str
    raised: str = ""
    text: str = ""
    worker: str = ""
    epoch: int = 0
    declared: bytes = b""
    cause: Failure | None = None
    has_run: bool = True
    is_open: bool = False
    is_outage: bool | None = None
    is_prevented: bool = False
    """See :class:`CallFailed` for these two. Workers before Quorate 0.3 send neither."""


class Cancel(msgspec.Struct, array_like=True, gc=False, tag=5, frozen=True):
    """The caller does not wait for the call any more."""

    id: int


class End(msgspec.Struct, array_like=True, gc=False, tag=6, frozen=True):
    """The end of a stream. With ``id`` 0, the worker is leaving, and will not start any call that it has not
    answered."""

    id: int


class Credit(msgspec.Struct, array_like=True, gc=False, tag=7, frozen=True):
    """The caller of a stream accepts this many further values."""

    id: int
    values: int


class Publish(msgspec.Struct, array_like=True, gc=False, tag=8):
    """A broadcast on a topic. It is answered with an ``End`` when it is queued."""

    id: int
    topic: str
    value: msgspec.Raw
    headers: dict[str, str] | None = None


class HandOver(msgspec.Struct, array_like=True, gc=False, tag=9):
    """The sender has closed these slots, and the receiver replaces their claims by its own. The ``Reply`` has the new
    epochs, and 0 for each slot that the receiver did not take. Only for workers with ``takes_over``."""

    id: int
    slots: tuple[tuple[str, Slot, int], ...]
    """Component, slot and epoch of each claim."""
    revision: int = 0
    """Revision of the sender's table. The receiver may have to wait for the plan that gives it the slots."""


Greeting: TypeAlias = Challenge | Hello
Message: TypeAlias = Call | Reply | Failure | Cancel | End | Credit | Publish | HandOver
"""Messages after the greetings."""
SendAnswer: TypeAlias = Callable[[Message], None]

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(list[Message])
_greeting_decoder: Final = msgspec.msgpack.Decoder(Greeting)


def compute_proof(secret: bytes, nonce: bytes, app: str) -> bytes:
    """Return the answer to a challenge."""
    return hmac.digest(secret, nonce + app.encode(), "sha256")


@final
class Connection(asyncio.BufferedProtocol):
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
        self.trusted = False
        self.peer = ""
        """Name and address of the peer, for messages."""
        self.open = False
        self.has_heard = False
        """Set whenever bytes arrive."""
        self.is_congested = False
        """Whether too many bytes wait to be sent. ``on_room`` is called when that ends."""
        self.on_room: Callable[[], None] = lambda: None
        self._greeted = greeted
        self._received = received
        self._closed = closed
        self._opened = opened
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._budget = budget or Budget()
        self._buffer = self._budget.buffer
        self._is_reading = True
        self._is_waiting = False
        """Whether the budget has no room for further parts."""
        self._rest = b""
        """The received part of an incomplete frame."""
        self._parts: dict[int, bytearray] = {}
        self._messages: list[bytes] = []
        """Encoded messages for the next frame."""
        self._size = 0
        """Size of these messages."""
        self._frame_messages = FIRST_FRAME_MESSAGES
        self._long: deque[tuple[int, memoryview]] = deque()
        """Long messages that have not begun, with their numbers."""
        self._batch: deque[tuple[int, memoryview]] = deque()
        """The rest of each long message that has begun."""
        self._batch_bytes = 0
        """Size of all long messages that have begun since the batch was last empty."""
        self._long_bytes = 0
        self._unsent_bytes = 0
        """The bytes that the budget counts as waiting to be sent."""
        self._long_number = 0
        self._last: Message | None = None
        self._flushing = False
        self._paused = False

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
            self._transport.close()  # Python 3.10 warns about a TLS transport that only the peer has closed
        self._long.clear()
        self._batch.clear()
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
        body = _encoder.encode(greeting)
        self._transport.write(_FRAME_HEADER.pack(len(body)) + body)

    def send(self, message: Message, *, now: bool = False) -> None:
        """Send a message together with all others of this pass of the event loop, or immediately if ``now`` is set.

        Raises LimitExceeded if the message is too long, and Overloaded for a request if the peer reads too slowly. An
        answer is never refused for that reason, because its call has happened.
        """
        if self.is_congested and isinstance(message, (Call, Publish)):
            raise Overloaded(f"{self.peer} does not keep up: {self._unsent_bytes} bytes wait for it; try again later")
        data = _encoder.encode(message)
        if len(data) > PART_BYTES:
            self._send_long(b"\x91" + data, in_order=not message.id)  # a list with one item
        else:
            if self._paused:
                self._check_room()
            self._messages.append(data)
            self._size += len(data)
            if self._size > PART_BYTES or len(self._messages) >= self._frame_messages:
                self._frame_messages = min(2 * self._frame_messages, FRAME_MESSAGES_MAX)
                self._write()
        if not self._flushing:
            if now:
                self._flush()
            else:
                self._flushing = True
                self._loop.call_soon(self._flush)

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

    def _send_long(self, body: bytes, *, in_order: bool) -> None:
        if len(body) > MESSAGE_BYTES_MAX:
            raise LimitExceeded(
                f"a message of {len(body)} bytes is too long: at most {MESSAGE_BYTES_MAX} bytes fit; pass less, or use "
                "a @stream"
            )
        self._long_number = (self._long_number + 1) & 0xFFFFFFFF
        self._long_bytes += len(body)
        rest = memoryview(body)
        if in_order:  # the caller of a cast cannot wait for it, so nothing may overtake it
            self._write()
            while rest:
                rest = self._write_part(self._long_number, rest)
        else:
            self._long.append((self._long_number, rest))
        self._check_room()

    def _write(self) -> None:
        """Write the pending messages as one frame."""
        header = _FRAME_HEADER.pack(_LIST_HEADER.size + self._size) + _LIST_HEADER.pack(0xDD, len(self._messages))
        frame = b"".join((header, *self._messages))
        self._messages.clear()
        self._size = 0
        if self._transport is not None and self.open:
            self._transport.write(frame)

    def _flush(self) -> None:
        self._flushing, self._frame_messages = False, FIRST_FRAME_MESSAGES
        if self._messages:
            self._write()
        if self._long_bytes:
            self._write_parts()
        if self._unsent_bytes:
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
            number, rest = batch.popleft()
            if rest := self._write_part(number, rest):
                batch.append((number, rest))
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
        flags = _PART if rest else _PART | _LAST
        self._transport.write(_PART_HEADER.pack(flags | len(part) + 4, number) + part)
        self._long_bytes -= len(part)
        return rest

    async def drain(self, seconds: float) -> None:
        """Wait until the system has taken what was written, but no longer than some seconds."""
        self._flush()
        deadline = self._loop.time() + seconds
        while self.open and self._transport is not None and self._transport.get_write_buffer_size():
            if self._loop.time() >= deadline:
                self.abort("it does not read; casts to it may be lost")
            await asyncio.sleep(0.005)

    def pause_writing(self) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self._paused = True

    def resume_writing(self) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        self._paused = False
        if not self._is_reading:  # its parts wait until it has read its answers, and it does read them
            self._budget.note_progress(self)
        self._flush()

    # Receiving

    def get_buffer(self, sizehint: int) -> memoryview:
        """See :class:`asyncio.BufferedProtocol`.

        Without a buffer, each read may need three system calls to allocate memory.
        """
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """See :class:`asyncio.BufferedProtocol`."""
        if not self.open:
            return  # TLS may deliver what it had decrypted before the end
        self.has_heard = True
        data = self._rest + self._buffer[:nbytes]
        at, end = 0, len(data)
        while end - at >= 4:
            (head,) = _FRAME_HEADER.unpack_from(data, at)
            size = head & ~(_PART | _LAST)
            if size > FRAME_BYTES_MAX if self.trusted else head > GREETING_BYTES_MAX:  # a greeting has no flags
                self.abort("it does not speak the protocol of quorate.app")
                return
            if end - at - 4 < size:
                break
            at += 4 + size
            body = data[at - size : at]
            if head & _PART:
                body = self._joined(head, body)
                if not self.open:
                    return
                if not body:
                    continue
            try:
                if self.trusted:
                    messages = _decoder.decode(body)
                else:
                    greeting = _greeting_decoder.decode(body)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                self.abort(f"it sent a message that cannot be read: {error}")
                return
            if self.trusted:
                is_flushing, self._flushing = self._flushing, True
                self._received(messages)
                if not is_flushing:  # send what was answered during received()
                    self._flush()
            else:
                self._greeted(self, greeting)
            if not self.open:
                return
        self._rest = data[at:]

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
            self.abort("it sends more in parts than is allowed")
            return b""
        kept += memoryview(body)[4:]
        message = bytes(self._parts.pop(number)) if head & _LAST else b""
        self._budget.hold(self, held - len(message), size)
        return message

    def __repr__(self) -> str:
        return f"<Connection with {self.peer}, {'open' if self.open else 'closed'}>"
