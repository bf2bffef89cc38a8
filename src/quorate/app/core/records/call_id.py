"""The identity of an idempotent call. Pure."""

from __future__ import annotations

import hashlib
from typing import Protocol, TypeAlias

import msgspec

__all__ = ["CallId", "IdempotencyKey", "fingerprint"]

IdempotencyKey: TypeAlias = tuple[str, int, int]
"""The ``caller``, ``number`` and ``lowest`` of a :class:`CallId`, as a call carries them."""


def fingerprint(*parts: object) -> str:
    """Return 32 hexadecimal digits that identify some texts, bytes and numbers."""
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).hexdigest()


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
            caller, self.number, self.lowest, self.expires, b"", None, self.still_open, 0, self.is_for_message
        )
