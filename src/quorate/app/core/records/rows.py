"""The address of a key, its entries and its commits. :mod:`quorate.app.state.store` offers them to stores. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

import msgspec

from quorate.app.core.records.slots import Slot

__all__ = ["BUNDLE", "SWEEP_ERASED", "SWEEP_HEAD", "TIMED", "Address", "Commit", "Entry", "Kind"]

Kind: TypeAlias = Literal["reminder", "message", "result", "sweep", "bundle", "item", "received", "failed", "index"]
"""The kind of an entry; docs/internals/state.md has the formats."""
TIMED: Final[frozenset[Kind]] = frozenset({"reminder", "message", "result", "sweep", "bundle"})
"""The kinds whose entries have a due time."""

SWEEP_HEAD: Final = b"head"
SWEEP_ERASED: Final = b"erased"
"""The names of the entries that sweep a head, and an erased key. A cleared map's sweep is named after its prefix."""
BUNDLE: Final = b"reminders"


class Address(msgspec.Struct, frozen=True, gc=False):
    """A key of a component, of at most 1,024 arbitrary bytes, and its slot.

    The slot is a part of the identity of timed entries only. This matters for daemons, which all have the empty key.
    """

    component: str
    slot: Slot
    key: bytes


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row beside the head of a key, with a ``name`` of at most 1,024 arbitrary bytes.

    In a commit, a ``value`` of None deletes the entry. ``due`` is in seconds since 1970. The name of a reminder is
    UTF-8, and its value is empty.
    """

    kind: Kind
    name: bytes
    value: bytes | None
    due: float | None = None


class Commit(msgspec.Struct, frozen=True, gc=False):
    """Changes of one key that are stored together or not at all.

    ``version`` is the one that the last load or commit returned. ``head`` is the new head, empty to delete it, or None
    to keep it. No entry occurs twice. ``is_deletion`` marks a commit that only removes data and records that it did so,
    or that brings a stored task closer to its end: a full store should accept it.
    """

    address: Address
    epoch: int
    version: int
    head: bytes | None
    entries: Sequence[Entry] = ()
    is_deletion: bool = False
