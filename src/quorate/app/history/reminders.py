"""Finds the reminders that would erase ended runs later, so that an earlier erasure can delete them too.

A reminder's name contains its due time: the run's end time plus the retention that applied when the run ended. That
retention is not stored, and listing the reminders of one key reads the key's whole slot in the cluster store. So the
finder first guesses the name from the retentions that it knows, and lists reminders only if all guesses fail.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final, final

from quorate.app.core.records.runs import erasure_name, is_erasure
from quorate.app.state.store import Address, StateStore

__all__ = ["ReminderFinder"]

FORMER_RETENTIONS_MAX: Final = 8
REMINDERS_PER_RUN_MAX: Final = 3
"""How many reminders are listed for one run. A resumed run has a reminder for each time it ended. A reminder that the
finder misses is deleted when it is due."""


@final
class ReminderFinder:
    """Finds the erasure reminders of one workflow's runs. ``retentions`` are the workflow's current retentions."""

    def __init__(self, store: StateStore, retentions: Sequence[float]) -> None:
        self._store = store
        self._current_retentions = retentions
        self._former_retentions = deque[float](maxlen=FORMER_RETENTIONS_MAX)
        self._listing_lock = asyncio.Lock()

    async def find(self, ends: Mapping[Address, float]) -> dict[Address, list[bytes]]:
        """Return the names of the reminders of runs, given the times of their ends."""
        names: dict[Address, list[bytes]] = {}
        tried: set[float] = set()
        while missing := [address for address in ends if address not in names]:
            if untried := [
                retention
                for retention in (*self._current_retentions, *self._former_retentions)
                if retention not in tried
            ]:
                tried.add(retention := untried[0])
                reads = [self._store.get(run, "reminder", erasure_name(ends[run] + retention)) for run in missing]
                entries = zip(missing, await asyncio.gather(*reads), strict=True)
                names.update({address: [entry.name] for address, entry in entries if entry is not None})
                continue
            async with self._listing_lock:
                # While this call waited for the lock, another may have found a new retention. If so, try that first.
                if tried.issuperset(self._former_retentions):
                    names[missing[0]] = await self._list(missing[0], ends[missing[0]])
        return names

    async def _list(self, address: Address, ended: float) -> list[bytes]:
        rows = await self._store.entries(address.component, "reminder", address, None, REMINDERS_PER_RUN_MAX)
        rows = [row for row in rows if is_erasure(row.name)]
        for row in rows:
            if (retention := round((row.due or 0.0) - ended, 3)) not in self._former_retentions:
                self._former_retentions.append(retention)
        return [row.name for row in rows]
