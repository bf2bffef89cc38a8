"""Check every claim, write and plan of simulated workers when the store applies it."""

from __future__ import annotations

from collections import deque

import msgspec

from quorate.app.model.definition import Definition
from quorate.ring import SlotMap
from quorate.store import Store
from quorate.store.views import EventKind, WatchEvent

PLANS_MAX = 3
"""A worker may follow a plan that was replaced a moment ago."""


class PlacementChecker:
    """Follows the store of one app whose component writes ``(total, epoch)`` as its state.

    * Claims of a slot never overlap, and their epochs grow.
    * A write is accepted only while the claim has the epoch of the writer.
    * A plan moves as few slots as it can, and a worker gives a slot away only if a plan says so or it leaves.
    """

    def __init__(self, store: Store, definition: Definition) -> None:
        self.slots = definition.declaration.slots
        self.owners: dict[int, tuple[str, int]] = {}
        """The worker and epoch of each claimed slot."""
        self.free_since: dict[int, float] = dict.fromkeys(range(self.slots), 0.0)
        self.plans: deque[SlotMap] = deque(maxlen=PLANS_MAX)
        self.moves = 0
        """Slots that plans have moved although their worker was still there."""
        self.moved_at = 0.0
        self._definition = definition
        self._watch = store.watch(b"app/", b"app0", after=0)
        self._epochs = dict.fromkeys(range(self.slots), 0)
        self._unwanted: set[int] = set()  # claimed slots that some plan has given to another worker since
        self._leaving: set[str] = set()

    def look(self, now: float) -> None:
        """Check the events since the last call. Raise AssertionError for a violation."""
        for event in self._watch.collect():
            _, *kind, name = event.name.decode().split("/")
            if kind[:1] == ["state"]:
                self._wrote(event, name)
            elif kind[:2] == ["live", "claims"]:
                self._claimed(event, int(name), now)
            elif kind[:2] == ["live", "plans"] and event.kind is EventKind.PUT:
                self._planned(SlotMap.from_bytes(event.value))
            elif kind == ["live", "workers"] and event.kind is EventKind.PUT:
                is_leaving = msgspec.json.decode(event.value).get("leaving", False)
                (self._leaving.add if is_leaving else self._leaving.discard)(name)

    def _claimed(self, event: WatchEvent, slot: int, now: float) -> None:
        self.moved_at = now
        if event.kind is not EventKind.PUT:
            worker, _ = self.owners.pop(slot)
            self.free_since[slot] = now
            is_wanted = slot not in self._unwanted and worker not in self._leaving
            assert event.kind is EventKind.EXPIRE or not is_wanted, f"{worker} gave slot {slot} away for no reason"
            return
        assert slot not in self.owners, f"slot {slot} was claimed while {self.owners[slot]} owned it"
        assert event.revision > self._epochs[slot], f"the epoch of slot {slot} fell to {event.revision}"
        del self.free_since[slot]
        self._epochs[slot] = event.revision
        self.owners[slot] = (event.value.decode(), event.revision)
        if all(plan.owner(slot) == self.owners[slot][0] for plan in self.plans):
            self._unwanted.discard(slot)
        else:
            self._unwanted.add(slot)

    def _wrote(self, event: WatchEvent, key: str) -> None:
        slot = self._definition.slot_of(key.encode())
        _, epoch = value_of(event.value)
        assert slot in self.owners, f"{key} was written in epoch {epoch}, while slot {slot} had no owner"
        assert epoch == self.owners[slot][1], f"{key} was written in epoch {epoch}, not by {self.owners[slot]}"

    def _planned(self, plan: SlotMap) -> None:
        if self.plans:
            before = self.plans[-1]
            counts = plan.counts()
            most = -(-self.slots // len(counts))
            least = self.slots - sum(min(count, most) for name, count in before.counts().items() if name in counts)
            moved = sum(before.owner(slot) != plan.owner(slot) for slot in range(self.slots))
            assert moved == least, f"{before} became {plan}, which moves {moved} slots instead of {least}"
            self.moves += sum(
                before.owner(slot) != plan.owner(slot) and before.owner(slot) in counts for slot in range(self.slots)
            )
        self.plans.append(plan)
        self._unwanted.update(slot for slot, (worker, _) in self.owners.items() if plan.owner(slot) != worker)


def value_of(row: bytes) -> tuple[int, int]:
    """The total and the epoch that a worker has stored for a key."""
    total, epoch = msgspec.msgpack.decode(row)[1][0]
    return total, epoch
