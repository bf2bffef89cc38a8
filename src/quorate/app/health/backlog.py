"""Counts waiting messages, set-aside messages and overdue reminders in the rows of the store, at a bounded cost.

The rows are authoritative: they outlast every worker, and include the work of slots without an owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Callable
from typing import Final, final

import msgspec

from quorate.app.common.batches import read_each
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import is_for_next_owner
from quorate.app.core.records.slots import Slot
from quorate.app.core.records.tasks import TASK
from quorate.app.health.status import Backlog, WorkCount
from quorate.app.model.clock import Clock
from quorate.app.placement.table import Table
from quorate.app.state.scan import PacedScan
from quorate.app.state.store import Listed, Row, StateStore

__all__ = ["BacklogCounter"]

ROWS_MAX: Final = 5000
BYTES_MAX: Final = 16 << 20
"""Counting one kind of row in one component stops at either of these limits."""
FIRST_PAGE_ROWS: Final = 8
"""Rows come with their values, whose size is not known before the first page."""
PAGE_ROWS: Final = 500
PAGE_BYTES: Final = 1 << 20
SLOTS_SECONDS: Final = 0.5
"""For how long a count searches the slots of a component that has too many reminders to read them all."""
SEARCH_SECONDS_MAX: Final = 1.0
"""After this time the search stops even within a slot. The cluster store reads all its timed rows, due or not."""


@final
class BacklogCounter:
    """Counts the backlog of a whole app. An empty backlog costs three empty reads per component."""

    def __init__(self, store: StateStore, table: Table, clock: Clock) -> None:
        self._store = store
        self._table = table
        self._clock = clock
        self._searched: dict[str, dict[Slot, WorkCount]] = {}
        """The last result for each slot of the components with many reminders, the least recent first."""

    async def count(self) -> dict[str, Backlog]:
        """Return the backlog by component. Errors of the store propagate."""
        return await read_each(sorted(self._table.declarations), self._count_component)

    async def _count_component(self, component: str) -> Backlog:
        if self._table.declarations.get(component) == TASK:  # it has nothing in the state's store
            return Backlog(WorkCount(), WorkCount(), WorkCount())
        return Backlog(
            await self._count_rows(component, "message", _sent_at),
            await self._count_rows(component, "failed", _sent_at),
            await self._count_overdue(component),
        )

    async def _count_rows(self, component: str, kind: Listed, time_of: Callable[[Row], float]) -> WorkCount:
        """Count the rows of one kind. Reminders count only if they are due."""
        pile, read, size = WorkCount(), 0, 0
        read_page = functools.partial(self._store.entries, component, kind, None)
        scan = PacedScan(read_page, FIRST_PAGE_ROWS, ends_short=True)
        async for rows in scan:
            now = self._clock.now()
            for row in rows:
                age = now - time_of(row)
                # The clock of a sender may be ahead.
                if kind != "reminder" or (age >= 0 and not is_for_next_owner(row.name, row.due)):
                    pile.count, pile.age = pile.count + 1, max(pile.age, age)
            sizes = [len(row.key) + len(row.value or b"") + 1 for row in rows]
            read, size = read + len(rows), size + sum(sizes)
            if read >= ROWS_MAX or size >= BYTES_MAX:
                break
            scan.limit = min(PAGE_ROWS, 1 + PAGE_BYTES // max(sizes), ROWS_MAX - read)
        pile.is_partial = not scan.is_done
        return pile

    async def _count_overdue(self, component: str) -> WorkCount:
        pile = await self._count_rows(component, "reminder", lambda row: row.due or 0.0)
        if not pile.is_partial or pile.count == ROWS_MAX:
            self._searched.pop(component, None)
            return pile
        # That listing is not ordered by time, so future reminders can hide overdue ones. A store finds what is due only
        # by slot. Slots that had overdue reminders come first, so that an alert clears as soon as they are handled.
        declaration = self._table.declarations[component]
        is_daemon = declaration.kind.startswith("daemon")
        slots: list[Slot] = [*(self._table.claims.get(component, ()) if is_daemon else range(declaration.slots))]
        present, former = set(slots), self._searched.get(component, {})
        searched = self._searched[component] = {slot: former[slot] for slot in former if slot in present}
        order = [slot for slot in searched if searched[slot].count]
        order += [slot for slot in slots if slot not in searched]
        order += [slot for slot in searched if not searched[slot].count]
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._search(component, order, searched), SEARCH_SECONDS_MAX)
        parts = searched.values()
        return WorkCount(
            max(pile.count, sum(part.count for part in parts)),
            max([pile.age, *(part.age for part in parts)]),
            len(searched) < len(slots) or any(part.is_partial for part in parts),
        )

    async def _search(self, component: str, order: list[Slot], searched: dict[Slot, WorkCount]) -> None:
        for slot in order:  # reset earlier results, which would go stale if this search ends early
            if slot in searched and searched[slot].count:
                searched[slot] = WorkCount(is_partial=True)
        read, until = 0, time.monotonic() + SLOTS_SECONDS
        for slot in order:
            searched.pop(slot, None)
            pile = searched[slot] = WorkCount(is_partial=True)
            now = self._clock.now()
            async for entry in self._store.due((component, slot), now):
                if entry.due <= now:
                    if entry.kind == "reminder" and not is_for_next_owner(entry.name, entry.due):
                        pile.count, pile.age = pile.count + 1, max(pile.age, now - entry.due)
                    read += 1
                    if read >= ROWS_MAX:
                        return
            pile.is_partial = False
            if time.monotonic() >= until:
                return


def _sent_at(row: Row) -> float:
    """Return when a message was sent. Its due time says only when it is tried next."""
    return msgspec.msgpack.decode(row.value or b"", type=StoredMessage).sent_at
