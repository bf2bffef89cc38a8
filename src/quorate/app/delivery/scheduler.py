"""Finds the stored work of this worker's slots, and passes each item to the dispatcher when it is due.

Only items that are due soon are kept in memory. For the others, the scheduler keeps the time at which to read their
slot again.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Iterable, Mapping
from typing import Final, Protocol, final

from quorate.app.common.repeats import Repeats
from quorate.app.core.records.runs import ERASURE, is_for_next_owner
from quorate.app.core.records.slots import SlotId
from quorate.app.delivery.doubts import Doubts
from quorate.app.delivery.work import EntryKind, ItemId, WorkItem, WorkKind
from quorate.app.model.retry import backoff
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.app.state.key import has_eager_loads
from quorate.app.state.runs import ENDED_RUNS
from quorate.app.state.store import Address, Entry

__all__ = ["Scheduler", "retry_pause"]

HORIZON_SECONDS: Final = 120.0
"""Items that are due later are left in the store."""
SCHEDULED_MAX: Final = 20_000
"""If more items are scheduled, the eighth of them that is due last is dropped from memory, and read again later."""
EARLY_SECONDS: Final = 1.0
"""A slot is read this long before its next item is due."""
RETRY_SECONDS: Final = 1.0
"""The pause after a first failure. It doubles with each further one."""
RETRY_SECONDS_MAX: Final = 60.0
SLOTS_AT_ONCE: Final = 16
"""How many slots of one component are read at a time, so that a takeover does not wait for each in turn."""
ALL_SLOTS_AT_ONCE: Final = 64
"""How many slots are read at a time in total. More would make each pass of the event loop long.

Each component may still read at least one slot.
"""
SURVEYED_SLOTS_MAX: Final = 1024
"""How many new slots share one question to the store about when their first entries are due."""
ENTRIES_PER_PASS: Final = 200
"""How many entries are read in one pass of the event loop."""

type Part = WorkKind | None
"""Which items to read from a slot: all items of one kind, or (None) those that were not due soon at the last read."""

_log = logging.getLogger("quorate.app")


def retry_pause(failures: int) -> float:
    """Return the seconds until the next attempt at work that has no policy of its own."""
    return backoff(failures, RETRY_SECONDS, RETRY_SECONDS_MAX)


class DueItems(Protocol):
    """The methods of :class:`Dispatcher` that the scheduler uses."""

    def take(self, item: WorkItem, receiver: Address | None = None, *, is_new: bool = True) -> None: ...
    async def wait_for_room(self, item: WorkItem) -> None: ...
    def wake(self) -> None: ...


@final
class Scheduler:
    """The stored work of one worker. ``items`` has each item whose state is not "stored"."""

    def __init__(self, environment: Environment, dispatcher: DueItems) -> None:
        self.items: Final[dict[ItemId, WorkItem]] = {}
        self.has_closed_slots = False
        """Whether a slot has closed since the dispatcher last reset this flag."""
        self._environment = environment
        self._clock = environment.runtime.clock
        self._dispatcher = dispatcher
        self._uncertain_commits = Doubts(environment.tasks)
        self.kinds: Final[dict[EntryKind, WorkKind]] = {}
        self._scheduled: TimerHeap[WorkItem] = TimerHeap(self._clock, self._on_due)
        self._later_reads: TimerHeap[tuple[OwnedSlot, Part]] = TimerHeap(
            self._clock, lambda part, at: self.read(*part, at)
        )
        self._reading: dict[str, dict[OwnedSlot, dict[Part, float]]] = {}
        """For each component, the slots that wait to be read. Each has its parts, and the earliest due time to read."""
        self._new_slots: list[OwnedSlot] = []
        """The slots whose survey has not ended yet."""
        self._repeats = Repeats()

    def register(self, *kinds: WorkKind) -> None:
        """Add kinds of work. This must precede the first slot."""
        self.kinds.update({entry_kind: kind for kind in kinds for entry_kind in kind.entry_kinds})

    @property
    def is_idle(self) -> bool:
        """Whether the scheduler is idle until its next timer."""
        return (
            not self.is_reading
            and self._scheduled.is_idle
            and self._later_reads.is_idle
            and self._uncertain_commits.is_idle
        )

    @property
    def is_reading(self) -> bool:
        """Whether a slot is being read."""
        return bool(self._reading or self._new_slots)

    def own(self, owned: OwnedSlot) -> None:
        """Read the timed entries of a slot in the background."""
        self._new_slots.append(owned)
        if len(self._new_slots) == 1:
            self._environment.tasks.start(self._survey_new_slots())

    def disown(self, owned: OwnedSlot) -> None:
        """Forget a closed slot. Its scheduled items are dropped when they are due."""
        self.has_closed_slots = True
        for part in (None, *self.kinds.values()):
            self._later_reads.discard((owned, part))

    # Items

    def find(self, owned: OwnedSlot, key: bytes, entry_kind: EntryKind, name: bytes) -> WorkItem:
        """Return the item of an entry. The caller must schedule it, or pass it to the dispatcher."""
        kind = self.kinds[entry_kind]
        id = (owned, key, entry_kind, name[: kind.name_bytes])
        return self.items.get(id) or self.items.setdefault(id, WorkItem(id, kind))

    def written(self, owned: OwnedSlot, key: bytes, entries: Iterable[Entry], is_certain: bool) -> None:
        """Schedule the work of a commit that has been stored, or may have been."""
        previous = None
        for entry in entries:
            kind = self.kinds.get(entry.kind)
            if kind is None:
                continue
            if entry.name[:1] == ERASURE and entry.kind == "reminder" and owned.definition.is_workflow:
                if entry.due is not None:
                    self._schedule_erasure(owned, entry.due)
                continue
            if is_certain and kind.is_replaced:
                if (old := self.items.get((owned, key, entry.kind, entry.name))) is not None:
                    old.failures = 0
                    self.reschedule(old, None)
                if not self._environment.problems.is_empty:  # making the label takes time
                    self._environment.problems.remove(owned, key, kind.label(entry.name, None))
                if is_for_next_owner(entry.name, entry.due):
                    continue
            if entry.due is None or (item := self.find(owned, key, entry.kind, entry.name)) is previous:
                continue
            previous = item
            if item.is_pausing:
                continue
            if entry.due:
                self.schedule(item, entry.due)
            else:
                is_at_rest = item.state in ("stored", "scheduled")  # decoding the receiver takes time
                self._dispatcher.take(item, kind.receiver_of(entry) if is_at_rest else None)

    def doubted(self, owned: OwnedSlot, key: bytes) -> None:
        """Handle a commit whose outcome is unknown: load its key again in the background.

        After that load, the store can no longer accept the commit, and the key's stored work is scheduled.
        """
        self._uncertain_commits.add(owned, key)

    def _schedule_erasure(self, owned: OwnedSlot, due: float) -> None:
        """Make sure that a slot's ended runs are checked for erasure by the time ``due``.

        This is called at the end of every run, but rarely has work to do. An earlier run has usually scheduled the
        check, or a read of the slot that will find it.
        """
        if not self._later_reads.is_due_by((owned, self.kinds[ENDED_RUNS]), due - EARLY_SECONDS):
            item = self.find(owned, b"", ENDED_RUNS, b"")
            if not (item.is_pausing or (item.state == "scheduled" and item.due <= due)):
                self.schedule(item, due)

    def schedule(self, item: WorkItem, due: float | None) -> None:
        """Have an item attempted at a time, unless it is scheduled for an earlier one."""
        if due is not None and due <= self._clock.now() + HORIZON_SECONDS:
            item.due = min(item.due, due)
        elif due is not None and not item.owned.closing:
            self._later_reads.add(item.source, due - EARLY_SECONDS)
        if item.state in ("stored", "scheduled"):
            self.put_back(item)

    def reschedule(self, item: WorkItem, due: float | None) -> None:
        """Replace the time for which an item is scheduled."""
        self._scheduled.discard(item)
        item.due = math.inf
        self.schedule(item, due)

    def take_out(self, item: WorkItem) -> None:
        """Stop the timer of an item that becomes queued or held. It keeps its due time."""
        if item.state == "scheduled":
            self._scheduled.discard(item)

    def put_back(self, item: WorkItem) -> None:
        """Set the timer of an item that is neither queued nor running.

        A held item waits for an operator instead. An item with no due time, or of a closing slot, is forgotten.
        """
        if item.is_held or item.due == math.inf or item.owned.closing:
            self.take_out(item)
            item.state = "held" if item.is_held else "stored"
            if not item.is_held:
                del self.items[item.owned, item.key, item.entry_kind, item.name]
            return
        item.state = "scheduled"
        self._scheduled.add(item, item.due)
        if len(self._scheduled) > SCHEDULED_MAX:
            for late in self._scheduled.pop_latest(SCHEDULED_MAX // 8):
                self._later_reads.add(late.source, late.due)
                self.reschedule(late, None)

    def _on_due(self, item: WorkItem, due: float) -> None:
        item.due = math.inf
        self._dispatcher.take(item)

    # Reading

    async def _survey_new_slots(self) -> None:
        """Read the new slots that may have work soon. Most slots of a large app have none, and need no read now."""
        await asyncio.sleep(0)  # an eager task would survey the first slot of a claim alone
        while slots := self._new_slots[:SURVEYED_SLOTS_MAX]:
            first_due: Mapping[SlotId, float] = {}
            with contextlib.suppress(Exception):  # the read of each slot reports the error, and is retried
                first_due = await _survey([owned for owned in slots if not owned.closing])
            horizon = self._clock.now() + HORIZON_SECONDS
            for owned in slots:
                due = math.inf if owned.closing else first_due.get(owned.slot_id, 0.0)
                if due <= horizon:
                    for kind in self.kinds.values():
                        self.read(owned, kind)
                elif due < math.inf:
                    self._later_reads.add((owned, None), due - EARLY_SECONDS)
            del self._new_slots[: len(slots)]
        self._dispatcher.wake()

    def read(self, owned: OwnedSlot, part: Part, since: float = 0.0) -> None:
        """Read a part of a slot in the background. Components do not wait for each other."""
        component = owned.slot_id[0]
        if component not in self._reading:
            self._reading[component] = {}
            self._environment.tasks.start(self._read_slots(component))
        parts = self._reading[component].setdefault(owned, {})
        parts[part] = min(parts.get(part, since), since)

    async def _read_slots(self, component: str) -> None:
        slots, error = self._reading[component], None
        while slots:
            at_once = 1 if error else min(max(ALL_SLOTS_AT_ONCE // len(self._reading), 1), SLOTS_AT_ONCE)
            group = {owned: slots.pop(owned) for owned in list(itertools.islice(slots, at_once))}
            errors = await asyncio.gather(*itertools.starmap(self._read_or_requeue, group.items()))
            if error := next(filter(None, errors), None):
                if self._repeats.may_log():
                    _log.warning("cannot read the reminders and messages of %s: %s", component, error)
                await asyncio.sleep(RETRY_SECONDS)
        del self._reading[component]
        self._dispatcher.wake()  # so that it has its dropped items read again, if it has room by now

    async def _read_or_requeue(self, owned: OwnedSlot, parts: dict[Part, float]) -> Exception | None:
        """Read parts of a slot. If that fails, let them wait for the reader again, and return the error."""
        try:
            if not owned.closing:
                await self._read_slot(owned, parts)
        except Exception as error:
            if not owned.closing:
                for part, since in parts.items():
                    self.read(owned, part, since)
                return error
        return None

    async def _read_slot(self, owned: OwnedSlot, parts: dict[Part, float]) -> None:
        await owned.state.take()
        now, later, previous, count = self._clock.now(), parts.get(None, math.inf), None, 0
        until = now + HORIZON_SECONDS
        async for entry in owned.state.storage.store.due(owned.slot_id, until):
            if owned.closing:
                return
            kind = self.kinds[entry.kind]
            id: tuple[bytes, EntryKind, bytes] = (entry.key, entry.kind, entry.name[: kind.name_bytes])
            if entry.name[:1] == ERASURE and entry.kind == "reminder" and owned.definition.is_workflow:
                kind, id = self.kinds[ENDED_RUNS], (b"", ENDED_RUNS, b"")
            if entry.due > until:
                self._later_reads.add((owned, None), entry.due - EARLY_SECONDS)
            elif (
                (id == previous and id[1] != ENDED_RUNS)  # ended runs may come in any order
                or not (entry.due >= later or kind in parts)
                or (item := self.find(owned, *id)).is_pausing
            ):
                pass
            elif entry.due > now:
                self.schedule(item, entry.due)
            else:
                self._dispatcher.take(item, is_new=False)
                await self._dispatcher.wait_for_room(item)
            previous, count = id, count + 1
            if count % ENTRIES_PER_PASS == 0:
                await asyncio.sleep(0)


async def _survey(slots: list[OwnedSlot]) -> Mapping[SlotId, float]:
    """Take slots, and return for some of them a time before which nothing is due. Only our own stores can tell."""
    if len(slots) < 2:
        return {}
    store = slots[0].state.storage.store
    taken = await store.take_many({owned.slot_id: owned.epoch for owned in slots})
    slots, can_preload = [owned for owned in slots if owned.slot_id in taken], has_eager_loads(store)
    for owned in slots:
        owned.state.mark_taken(can_preload)
    return await store.first_due([owned.slot_id for owned in slots])
