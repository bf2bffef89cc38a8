"""A slot that this worker owns."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from typing import Any, final

from quorate.app.core._core import BaseOwnedSlot
from quorate.app.core.records.slots import Slot, SlotId
from quorate.app.model.definition import Definition, describe
from quorate.app.state.key import KeyState, SlotState, Storage
from quorate.app.state.store import Entry

__all__ = ["OwnedSlot"]


@final
class OwnedSlot(BaseOwnedSlot):
    """One period of owning a slot. Claiming the slot again creates a new object with a new epoch."""

    __slots__ = ("definition", "is_adopted", "is_moving", "nested_from", "running_jobs", "slot_id", "state")

    def __init__(
        self,
        definition: Definition,
        slot: Slot,
        epoch: int,
        storage: Storage,
        on_commit: Callable[[OwnedSlot, bytes, Iterable[Entry], bool], None],
        on_uncertain_commit: Callable[[OwnedSlot, bytes], None],
    ) -> None:
        self.definition = definition
        self.slot_id: SlotId = (definition.name, slot)
        self.epoch = epoch
        self.state = SlotState(
            storage,
            self.slot_id,
            epoch,
            functools.partial(on_commit, self),
            functools.partial(on_uncertain_commit, self),
        )
        self.is_adopted = False
        """Whether this worker has taken the slot over from a daemon that is gone, only to empty its outbox."""
        self.closing = False
        self.nested_from = math.inf
        """While the slot is closing, it still serves calls that are nested at least this deeply."""
        self.is_moving = False
        """Whether another worker is taking the slot over."""
        self.activations: dict[bytes, Any] = {}
        """The activations by key. Only the host uses them."""
        self.running_jobs = 0

    def describe(self, key: bytes) -> str:
        """Return the component with a key, for messages."""
        return describe(self.definition, key, self.slot_id[1])

    def open(self, key: bytes) -> KeyState:
        """Return the state of a key. The caller must close it."""
        known = self.state.keys.get(key)
        return self.state.open(key, self.describe(key) if known is None else known.shown)
