"""The identity of an idempotent call. Pure."""

from __future__ import annotations

import hashlib
from typing import Literal, Protocol, TypeAlias

import msgspec

from quorate.app.core.records.slots import Slot

__all__ = ["CallId", "CallOrigin", "IdempotencyKey", "Role", "fingerprint"]

IdempotencyKey: TypeAlias = tuple[str, int, int]
"""The ``caller``, ``number`` and ``lowest`` of a :class:`CallId`, as a call carries them."""
Role: TypeAlias = Literal["", "signal", "reservation"]
"""What is special about a stored result: it is that of a signal, or stands for a call that has not succeeded yet."""


def fingerprint(*parts: object) -> str:
    """Return 32 hexadecimal digits that identify some texts, bytes and numbers."""
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).hexdigest()


class CallOrigin(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The step or message whose repetition would make a request again; see ``state/origins.py``.

    The first three fields are the address of the run or of the sender. ``name`` is the key of the step in the journal,
    or the name of the message in the outbox. Only a step has an ``incarnation``.
    """

    component: str
    slot: Slot
    key: bytes
    name: str
    incarnation: str = ""


class Comparer(Protocol):
    """The part of a method that compares a repeated call with the first one."""

    def compare_calls(self, call_id: CallId, digests: set[bytes], shape: bytes) -> str | None:
        """Return how a call differs from one with these digests and this shape, or None if it does not."""


class CalledMethod(Protocol):
    """The method that receives a call."""

    @property
    def digests(self) -> Comparer: ...


class CallId(msgspec.Struct, gc=False):
    """Identifies an idempotent call, and stays the same across retries.

    ``caller`` names the outermost caller, and after a slash the path of a nested call. ``number`` is that caller's
    number for the outermost call, and all its calls below ``lowest`` have been answered. Calls with an
    ``idempotency_key=`` and messages have the number 0, and ``caller`` alone identifies them.
    """

    caller: str
    number: int
    lowest: int
    expires: float
    """Until when the outermost call may be repeated, in seconds of ``time.monotonic()``."""
    digest: bytes = b""
    """A hash of the arguments, if a retry could have different ones."""
    counts: dict[str, int] | None = None
    still_open: tuple[int, ...] = ()
    """The caller's first unanswered numbers, if a slow call holds ``lowest`` back. The calls between them are done."""
    lowest_of_key: int = 0
    """The lowest unanswered number among the caller's own calls to this key."""
    is_for_message: bool = False
    """Whether the outermost call is a message."""
    request_digest: bytes = b""
    """A hash of the arguments without generated values and trailing defaults, for an ``idempotency_key=``."""
    shape: bytes = b""
    """What it takes to compare the arguments after their types have changed; see ``values/shapes.py``."""
    arguments: bytes = b""
    method: CalledMethod | None = None
    """The receiver uses these two if the digests of a repeated call differ."""
    difference: str = ""
    """The field for which the receiver has refused a repeated call, if it is known."""
    keeps_no_result: bool = False
    """Whether only the remnant of the call is stored, because the receiver's state can answer a repeated call."""
    origin: CallOrigin | None = None
    role: Role = ""
    """These two are stored with the result."""
    salt: bytes = b""
    """Sets the ids that this call generates apart from those of an earlier call with its ``idempotency_key=``."""

    @property
    def is_from_key(self) -> bool:
        """Whether the outermost call has an ``idempotency_key=``. Any process can then use this id, also much later."""
        return not (self.number or self.is_for_message)

    @property
    def digests(self) -> set[bytes]:
        """The digests that the caller has sent."""
        return {self.digest, self.request_digest} - {b""}

    def nested(self, target: str) -> CallId:
        """Return the id of the next call of one method of one key. A retry derives the same ids."""
        counts = self.counts = self.counts or {}
        counts[target] = counts.get(target, 0) + 1
        root, _, path = self.caller.partition("/")
        caller = f"{root}/{fingerprint(path, target, counts[target])}"
        return CallId(
            caller, self.number, self.lowest, self.expires, b"", None, self.still_open, 0, self.is_for_message,
            origin=self.origin,
        )  # fmt: skip
