"""The head of a key: its value, the results of recent idempotent calls, and counters for its entries. Pure.

A head is a MessagePack array, without the last fields if they are not set. If it has the later fields, one of the bytes
2, 3 and 4 precedes it. ``core/state/commits.pxi`` encodes heads.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.app.core.records.call_id import CallId, CallOrigin, Role
from quorate.errors import CallFailed, InvalidArgument

__all__ = ["EMPTY", "Head", "Result", "decode_head"]

_FORMATS: Final = (b"\x02", b"\x03", b"\x04")
ERASED: Final = -1
"""The incarnation of a result whose contents have been removed."""


class Result(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The result of an idempotent call; see :class:`CallId`. ``expires`` is in seconds since 1970."""

    caller: str
    number: int
    expires: float
    value: msgspec.Raw
    lowest: int = 0
    digest: bytes = b""
    request_digest: bytes = b""
    incarnation: int = 0
    shape: bytes = b""
    origin: CallOrigin | None = None
    role: Role = ""

    def without_contents(self) -> Result:
        """Return the remnant that keeps the call from running again, and nothing else."""
        if self.role == "reservation":  # its value is only a random salt
            return msgspec.structs.replace(self, incarnation=ERASED)
        nothing = msgspec.Raw(b"\xc0")
        return Result(self.caller, self.number, self.expires, nothing, self.lowest, b"", b"", ERASED, b"", self.origin)

    def replay(self, call_id: CallId, incarnation: int = 0) -> msgspec.Raw:
        """Return the value for a repeated call.

        Raises InvalidArgument if its arguments differ, and CallFailed if the key has been erased since.
        """
        if self.incarnation < incarnation:
            text = "this call has taken effect before, and its result was erased with the key; it was not run again"
            raise CallFailed(text, type="ResultErased", text=text)
        if (difference := self._difference(call_id)) is not None:
            where = f" ({difference})" if difference else ""
            call_id.difference = difference
            raise InvalidArgument(
                f"this nested call was made before with other arguments{where}: a repeated call must pass the same "
                "ones, so do not derive them from the time or from random numbers, or use self.send()"
                if "/" in call_id.caller
                else f"this idempotency_key was used before with other arguments{where}: "
                "use a new key for a new request"
            )
        return self.value

    def _difference(self, call_id: CallId) -> str | None:
        """Return how the arguments of a repeated call differ, or None if they match. The text may be empty."""
        stored, given = {self.digest, self.request_digest} - {b""}, call_id.digests
        if not (stored and given and stored.isdisjoint(given)):
            return None
        return "" if call_id.method is None else call_id.method.digests.compare_calls(call_id, stored, self.shape)


class Head(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """The head of a key. ``value`` is empty or has one item."""

    schema: int
    value: tuple[msgspec.Raw, ...]
    results: tuple[Result, ...] = ()
    has_sweep: bool = False
    """Whether a sweep is scheduled for the time at which the results expire."""
    has_bundle: bool = False
    """Whether some changes to reminders did not fit into their commit, and wait in one entry (the *bundle*)."""
    spilled_until: float = 0.0
    """The time until which results that did not fit into the head may exist as entries."""
    generations: dict[str, int] | None = None
    """The generation of each map, which grows when the map is cleared."""
    sent: int = 0
    """The sequence number of the last message."""
    unsent: int = 0
    """The number of messages in the outbox."""
    incarnation: int = 0
    """Grows with each erase. Results with a lower one, and items with a lower generation, are hidden."""
    is_erasing: bool = False
    """Whether the stored reminders and set-aside messages are those of an earlier incarnation. Implies has_bundle."""
    series: int = 0
    """A random number for the sequence numbers since ``sent`` was last 0; see ``pair_name``."""
    written_by: float = 0.0
    """An upper bound on the time of the last write, if the component has ``expire=``. 0 means unknown."""
    indexed: tuple[bytes, ...] = ()
    """The names of the key's index rows."""
    journal: tuple[msgspec.Raw, ...] = ()
    """The first entries of a run's journal; see ``state/short_journal.py``."""
    holding: int = 0
    """The number of messages that are set aside, and that the later messages of their pairs wait for."""

    def generation(self, map: str) -> int:
        """Return the number under which a map's current items are stored. Clearing the map increases it."""
        return self.generations.get(map, self.incarnation) if self.generations else self.incarnation

    @property
    def expires(self) -> float:
        """When the last result expires; 0 if there is none."""
        if not self.results:
            return self.spilled_until
        return max([self.spilled_until, *(result.expires for result in self.results)])


EMPTY: Final = Head(0, ())

_decode: Final = msgspec.msgpack.Decoder(Head).decode


def decode_head(data: bytes) -> Head:
    """Return the head for its bytes. Raises ``msgspec.DecodeError``."""
    return _decode(data[1:] if data[:1] in _FORMATS else data) if data else EMPTY
