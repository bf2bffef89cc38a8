"""Chores (stored work with a due time), and the possible results of an attempt at one. Pure."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

from quorate.app.core.records.messages import PAIR_BYTES
from quorate.app.core.records.slots import Claim, SlotId
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.store import Address, Kind
from quorate.errors import QuorateError

__all__ = ["Absent", "Chore", "Done", "Failed", "Group", "Later", "Prevented", "Routed", "Source", "Verdict"]

Group: TypeAlias = Literal["reminder", "message", "sweep"]
Source: TypeAlias = tuple[OwnedSlot, Group]
"""The rows from which chores can be read again."""


class Chore(NamedTuple):
    """A timed entry to handle. All messages of one pair are one chore, named after the pair."""

    owned: OwnedSlot
    key: bytes
    kind: Kind
    name: bytes

    @classmethod
    def of(cls, owned: OwnedSlot, key: bytes, kind: Kind, name: bytes) -> Chore:
        """Return the chore of an entry."""
        return cls(owned, key, kind, name[:PAIR_BYTES] if kind == "message" else name)

    @property
    def source(self) -> Source:
        """Where the chore is stored."""
        kind = self.kind
        return self.owned, kind if kind == "reminder" or kind == "message" else "sweep"


class Done(NamedTuple):
    """The work has taken effect, or there was none."""

    has_more: bool = False


class Later(NamedTuple):
    """The work is not due yet."""

    due: float


class Routed(NamedTuple):
    """The receiver of a pair is known now."""

    receiver: Address
    has_failed: bool


class Absent(NamedTuple):
    """No worker can take a message until the placement of its slot changes."""

    slot_id: SlotId
    method: str
    reason: str


class Failed(NamedTuple):
    """The attempt has failed, and counts toward the retry limit."""

    error: str
    failures: int
    retry_at: float


class Prevented(NamedTuple):
    """The attempt does not count. With ``owner``, the cause is in the receiver, so its other messages wait too."""

    error: QuorateError
    owner: Claim | None = None


Verdict: TypeAlias = Done | Later | Routed | Absent | Failed | Prevented
