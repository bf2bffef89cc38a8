"""Periodically visits the keys of this worker's slots, to erase expired keys and to compact the others.

A row with each key's due time would slow down every write, and the cluster store reads all such rows of a slot whenever
one is due. A round adds nothing to a write. A long round records its progress,
so that the next owner of a slot goes on from there.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections import defaultdict
from typing import Final, final

from msgspec.structs import replace

from quorate.aio import Client
from quorate.app.cleanup.compaction import compact, may_be_compactable
from quorate.app.cleanup.progress import Progress, read_progress, write_progress
from quorate.app.common.repeats import Repeats
from quorate.app.core._core import Changes, slot_of
from quorate.app.core.records.head import Head, decode_head
from quorate.app.model.clock import MonotonicClock
from quorate.app.model.definition import Definition
from quorate.app.placement.table import Table
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.app.state.key import KeyState, SlotState
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import Address
from quorate.app.state.write_time import LATENESS_SECONDS_MAX, lateness

__all__ = ["ExpiryScan"]

FIRST_SECONDS: Final = 3600.0
FIRST_EXPIRY_SECONDS: Final = 60.0
"""How long after a worker's start the first round begins, without and with ``expire=``. Slots move until then."""
COMPACT_SECONDS: Final = 86_400.0
"""The pause between two rounds in a slot that is in use."""
PAGE_KEYS: Final = 256
SAVE_KEYS: Final = 2048
"""A round records its progress after this many keys. A shorter one is simply repeated."""
TRUSTED_SECONDS: Final = 12 * 3600.0
"""How long the round of a former owner counts. A worker without ``expire=`` may have written since."""
TAKE_SECONDS: Final = 10.0
"""How long a round waits for the store to fence the former owner of a slot."""
PAGES_MAX: Final = 16
"""How many components work on a page at a time. The first rounds of all components become due together."""
VISITS_MAX: Final = 32
"""How many keys of one component are visited at a time."""
REST_FACTOR: Final = 4.0
"""While the worker serves calls, a round pauses after each page for this multiple of the page's duration."""
BUSY_SECONDS_MAX: Final = 5.0
"""How long an expired key may take to end its running calls."""

_log = logging.getLogger("quorate.app")


@final
class ExpiryScan:
    """The rounds of one worker. Daemons get no rounds, because they share one head."""

    def __init__(self, host: Host, table: Table, client: Client) -> None:
        self._client = client
        self._host = host
        self._storage = host.storage
        self._clock = host.storage.clock
        self._table = table
        self._definitions = [one for one in host.definitions.values() if one.state == "store" and not one.is_daemon]
        self._pause_clock = MonotonicClock() if self._clock.can_jump else self._clock
        self._next_rounds: TimerHeap[Definition] = TimerHeap(self._pause_clock, self._begin)
        self._running = 0
        self._turns = asyncio.Semaphore(PAGES_MAX)
        self._repeats = Repeats()
        self._visits: dict[str, dict[SlotState, tuple[float, float]]] = defaultdict(dict)
        """By component: when the last round of each slot began, and when one of its keys needs the next."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing happens until the time of the next round."""
        return not self._running and self._next_rounds.is_idle

    def start(self) -> None:
        """Set the times of the first rounds."""
        for definition in self._definitions:
            seconds = self._first_scan_delay()
            if definition.expire is not None:
                seconds = min(lateness(definition.expire), FIRST_EXPIRY_SECONDS)
            self._schedule(definition, seconds)

    def add_component(self, definition: Definition) -> None:
        """Start the scans of a component that was added after the worker's start. It must not have ``expire=``."""
        self._schedule(definition, self._first_scan_delay())

    def _first_scan_delay(self) -> float:
        """Return the seconds until the first scan of a component that has no ``expire=``.

        The scan is due by midnight UTC, so there is a daily scan even if no worker lives for ``FIRST_SECONDS``.
        """
        until_midnight = math.inf if self._clock.is_manual else -self._clock.now() % COMPACT_SECONDS
        return min(FIRST_SECONDS, max(until_midnight, FIRST_EXPIRY_SECONDS))

    def close(self) -> None:
        """Start no more scans for expired keys."""
        self._next_rounds.close()

    def _schedule(self, definition: Definition, seconds: float) -> None:
        self._next_rounds.add(definition, self._pause_clock.now() + seconds)

    def _begin(self, definition: Definition, due: float) -> None:
        self._storage.resting.pop(definition.name, None)
        self._running += 1
        self._host.environment.tasks.start(self._run(definition))

    async def _run(self, definition: Definition) -> None:
        expire = definition.expire
        shortest = FIRST_SECONDS if expire is None else lateness(expire)
        longest = COMPACT_SECONDS if expire is None else max(min(expire, LATENESS_SECONDS_MAX), shortest)
        try:
            await self._round(definition)
        except Exception as error:  # a custom store may raise anything
            if self._repeats.may_log():
                _log.warning("cannot remove what has expired in %s, and will try again: %s", definition.name, error)
            longest = shortest
        finally:
            self._running -= 1
        slots, now = self._slots(definition), self._clock.now()
        due = max(min(map(self._due, slots), default=math.inf), now + shortest)
        needs_rounds = expire is not None or longest == shortest or self._storage.store.keeps_tombstones
        if needs_rounds or not all(owned.state.is_compact for owned in slots):
            self._schedule(definition, min(due - now, longest))
        else:
            self._storage.resting[definition.name] = functools.partial(self._schedule, definition, COMPACT_SECONDS)
            if due < math.inf:
                self._schedule(definition, due - now)

    def _slots(self, definition: Definition) -> list[OwnedSlot]:
        return [owned for owned in self._host.owned_by_component[definition.name].values() if not owned.closing]

    def _due(self, owned: OwnedSlot) -> float:
        began, due = self._visits[owned.slot_id[0]].get(owned.state, (0.0, 0.0))
        if began > self._clock.now():  # the clock was set back
            return 0.0
        interval = min(owned.definition.expire or math.inf, COMPACT_SECONDS)
        return due if owned.state.is_compact else min(due, began + interval)

    async def _round(self, definition: Definition) -> None:
        storage, now = self._storage, self._clock.now()
        visits = self._visits[definition.name]
        for state in visits.keys() - {owned.state for owned in self._slots(definition)}:
            del visits[state]
        slots = await self._take_due_slots(definition, now)
        async with self._turns:
            rounds = await self._plan(definition, slots, now)
        if rounds:
            await self._scan(definition, rounds)
        if self._slots(definition):
            await storage.store.purge(self._clock.now())

    async def _take_due_slots(self, definition: Definition, now: float) -> list[OwnedSlot]:
        """Return the due slots whose former owners cannot commit. Another one stays due; the scheduler reports why."""
        slots = [owned for owned in self._slots(definition) if self._due(owned) <= now]
        takes = (asyncio.wait_for(owned.state.take(), TAKE_SECONDS) for owned in slots if not owned.state.is_taken)
        await asyncio.gather(*takes, return_exceptions=True)
        return [owned for owned in slots if owned.state.is_taken]

    async def _plan(self, definition: Definition, slots: list[OwnedSlot], now: float) -> dict[OwnedSlot, Progress]:
        """Return where the round begins in each slot that needs one. A new slot continues that of its former owner."""
        visits = self._visits[definition.name]
        is_any_new = any(owned.state not in visits for owned in slots)
        known, rounds = await read_progress(self._client, definition) if is_any_new else {}, {}
        for owned in slots:
            last = None if visits.pop(owned.state, None) else known.get(owned.slot_id[1])
            owned.state.is_compact = False
            if last is not None and self._table.imported_at <= last.began <= now:
                last = replace(last, due=min(last.due, last.began + TRUSTED_SECONDS))
                if last.next is not None:
                    rounds[owned] = last
                    continue
                visits[owned.state] = (last.began, last.due)
                if self._due(owned) > now:
                    continue
                del visits[owned.state]  # so that a round that fails is repeated
            owned.state.is_compact = not owned.state.has_open_commits()  # they may arrive behind this round
            rounds[owned] = Progress(now)
        return rounds

    async def _scan(self, definition: Definition, rounds: dict[OwnedSlot, Progress]) -> None:
        storage, name, problems = self._storage, definition.name, self._host.environment.problems
        starts = {owned: progress.next or b"" for owned, progress in rounds.items()}
        dues = {owned: progress.due for owned, progress in rounds.items()}
        slots, limit = {owned.slot_id[1]: owned for owned in rounds}, asyncio.Semaphore(VISITS_MAX)

        async def visit(owned: OwnedSlot, key: bytes) -> None:
            async with limit:
                due = await self._visit(owned, key)
            dues[owned] = min(dues[owned], due)

        async def save(next: bytes | None) -> None:
            changes = {
                slot: Progress(rounds[owned].began, dues[owned], next and max(next, starts[owned]))
                for slot, owned in slots.items()
                if not owned.closing  # or else its last keys were skipped
            }
            await write_progress(self._client, definition, changes)

        async def read(start: bytes, count: int) -> list[bytes]:
            async with self._turns:
                return await storage.read(storage.store.keys(name, start, count))

        scan = scan_keys(read, min(starts.values()), PAGE_KEYS)
        unsaved, is_recorded = 0, any(starts.values())
        async for keys in scan:
            calls = problems.calls
            owners = ((slots.get(slot_of(key, definition.declaration.slots)), key) for key in keys)
            async with self._turns:
                await asyncio.gather(*(visit(owned, key) for owned, key in owners if owned and key >= starts[owned]))
            if (unsaved := unsaved + len(keys)) >= SAVE_KEYS:
                await save(keys[-1] + b"\0")
                unsaved, is_recorded = 0, True
            if problems.calls != calls:
                await scan.rest(REST_FACTOR)
        if is_recorded:
            await save(None)
        self._visits[name].update({owned.state: (rounds[owned].began, due) for owned, due in dues.items()})

    # One key

    async def _visit(self, owned: OwnedSlot, key: bytes) -> float:
        """Return when the key needs the next visit, unless it is written meanwhile."""
        storage, now = self._storage, self._clock.now()
        if owned.closing:
            return math.inf
        try:
            head = decode_head((await storage.read(storage.store.load(Address(*owned.slot_id, key))))[1])
            if may_be_compactable(head, now) or self._expires_at(owned, head) <= now:
                with contextlib.closing(owned.open(key)) as state:
                    if not await compact(state):  # it is in use
                        return min(now + COMPACT_SECONDS, self._expires_at(owned, head))
                    await self._expire(owned, state)
                    head = state.latest
        except Exception as error:  # one damaged key must not block the others
            if not owned.closing:
                owned.definition.warn_once(
                    f"cannot remove what has expired in {owned.describe(key)}: {error}", about="expiry scan"
                )
            return now + min(owned.definition.expire or math.inf, COMPACT_SECONDS) / 4
        is_leftover = not (head.value or head.generations) and (head.incarnation or head.sent)
        due = max(head.expires, now) + COMPACT_SECONDS if head.expires or is_leftover else math.inf
        return min(due, self._expires_at(owned, head))

    def _expires_at(self, owned: OwnedSlot, head: Head) -> float:
        """Return when a key expires. A key without a recorded write time gets 0, so that it is visited now."""
        expire = owned.definition.expire
        if expire is None or not (head.value or head.generations):
            return math.inf
        return max(head.written_by, self._table.imported_at) + expire if head.written_by else 0.0

    async def _expire(self, owned: OwnedSlot, state: KeyState) -> None:
        async def erase() -> None:
            if await self._may_expire(owned, state):  # again, because a call or on_deactivate() may have written
                changes = Changes()
                changes.erase(state.latest)
                await state.submit(changes, merge=True).wait()

        await state.load()
        if not self._expires_at(owned, state.latest):
            await state.submit(Changes(written_by=self._clock.now()), merge=True).wait()
        elif await self._may_expire(owned, state):
            await self._host.between_instances(owned, state.address.key, erase, time.monotonic() + BUSY_SECONDS_MAX)

    async def _may_expire(self, owned: OwnedSlot, state: KeyState) -> bool:
        await state.load()
        head, submits, now, storage = state.latest, state.submits, self._clock.now(), self._storage
        if not 0 < self._expires_at(owned, head) <= now or head.unsent or head.has_bundle or state.queue:
            return False
        address = state.address
        reminders = await storage.read(storage.store.entries(address.component, "reminder", address, None, 1))
        if reminders or await state.scan("failed", b"", b"\xff", 1):
            return False
        return state.is_loaded and state.submits == submits
