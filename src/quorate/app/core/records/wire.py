"""Messages between workers. Pure.

A frame is a header of four bytes, little-endian, and a body. The first frame in each direction is a greeting. After
that, the header is the length of the body, and the body is a list of messages in MessagePack that were sent during one
pass of the event loop. So many messages share one write, one read and one call of the decoder. A message of more than
``PART_BYTES`` is sent in parts, so that it delays only later messages with its id. The header of a part has its highest
bit set, and its body begins with the number of the message. All sizes are checked before anything is stored, and a peer
that has not greeted may send nothing else. budget.py bounds the memory of all connections together.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import Final, TypeAlias

import msgspec

from quorate.app.core.records.call_id import CallOrigin, IdempotencyKey
from quorate.app.core.records.slots import Slot

__all__ = [
    "ADMIN",
    "PING",
    "ROW",
    "STEP",
    "VERSION",
    "Call",
    "Cancel",
    "Challenge",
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
    "decode_greeting",
    "decode_messages",
    "encode_message",
]

VERSION: Final = 2
"""Receivers ignore further fields at the end of a message, so adding one needs no new version."""
PING: Final = ""
"""The method of a call that only asks for a sign of life. Workers refuse it at once."""
ADMIN: Final = ".admin"
"""The method of a call whose argument is one of the requests in ``admin/requests.py``."""
STEP: Final = b"step"
"""The ``message`` of a call from a workflow's run. ``sender`` is the run, and ``after`` the epoch of its owner."""
ROW: Final = b"row"
"""The ``message`` of a call with which a relay starts a run directly from a row of ``enqueue`` or of an outbox.

``digest`` identifies the row.
"""
CREDITS: Final = 16
"""How many values of a stream are sent before its caller has requested more."""


class Challenge(msgspec.Struct, array_like=True, gc=False, tag=0, frozen=True):
    """First message of the listening side."""

    version: int
    nonce: bytes
    stamp: bytes = b""
    """The worker's next stamp; see ``transport/stamps.py``."""


class Hello(msgspec.Struct, array_like=True, gc=False, tag=1, frozen=True):
    """Answer of the connecting side. ``proof`` shows that it can read the app's secret in the cluster."""

    app: str
    name: str
    proof: bytes
    caller: bytes = b""
    """A random id of the connecting side, if the connection is for calls."""
    number: int = 0
    """The connection replaces those of the same caller with a lower number."""
    wants_stamp: bool = False
    """Asks the worker to write its stamp to the cluster. The worker's answer has the id 0; see ``Stamper``."""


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
    """The message may run only if the one with this sequence number has."""
    inherited: int = 0
    """How many messages of this batch, from this one on, may have been running when a worker died."""
    still_open: tuple[int, ...] = ()
    is_for_message: bool = False
    request_digest: bytes = b""
    """See :class:`CallId` for these three."""
    sender: tuple[str, Slot, bytes] | None = None
    """The component, slot and key that have sent the message."""
    shape: bytes = b""
    origin: CallOrigin | None = None
    """See :class:`CallId` for these two."""


class Call(msgspec.Struct, array_like=True, gc=False, tag=2):
    """A call, a cast (``id`` 0) or the start of a stream. The id is assigned when the message is sent."""

    id: int
    method: str
    """Qualified by the name of the component: ``Cart.add``."""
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
    """The send time on the caller's monotonic clock. It shows the worker how long the call has waited in buffers."""
    lowest_of_key: int = 0
    """The lowest unanswered number among the caller's own calls to this key; see :class:`CallId`."""
    signature: bytes = b""
    """The signature of the caller's version of the method; see ``values/signatures.py``."""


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
    is_outage: bool = False
    is_prevented: bool = False
    """See :class:`CallFailed` for these two."""
    is_too_late: bool = False
    """See :class:`Overloaded`."""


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
    epochs, and 0 for each slot that the receiver did not take."""

    id: int
    slots: tuple[tuple[str, Slot, int], ...]
    """Component, slot and epoch of each claim."""
    revision: int = 0
    """Revision of the sender's table. The receiver may have to wait for the plan that gives it the slots."""


Greeting: TypeAlias = Challenge | Hello
Message: TypeAlias = Call | Reply | Failure | Cancel | End | Credit | Publish | HandOver
"""Messages after the greetings."""
SendAnswer: TypeAlias = Callable[[Message], None]

encode_message: Final = msgspec.msgpack.Encoder().encode
decode_messages: Final = msgspec.msgpack.Decoder(list[Message]).decode
decode_greeting: Final = msgspec.msgpack.Decoder(Greeting).decode


def compute_proof(secret: bytes, nonce: bytes, app: str) -> bytes:
    """Return the answer to a challenge."""
    return hmac.new(secret, nonce + app.encode(), "sha256").digest()  # keeps the GIL, so no fork can interrupt it
