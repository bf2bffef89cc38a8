"""Recent joins, losses and moves, as one process saw them in the table. They never affect the health status."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, final

import msgspec

from quorate.app.core.records.slots import Claim, Slot
from quorate.app.placement.table import Worker
from quorate.app.placement.watcher import TableWatcher

__all__ = ["Event", "History"]

EVENTS_MAX: Final = 50
MOVES_SECONDS: Final = 1.0
"""Slots move by the hundred, so all moves within this interval are counted together."""


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """A worker has "joined", has "left" on its own or was "lost", or slots have "moved" from it to another one."""

    at: float
    kind: str
    worker: str
    to: str = ""
    slots: int = 0


@final
class History:
    """The latest events, the oldest first."""

    def __init__(self, watcher: TableWatcher) -> None:
        self._started_at = time.time()
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._table = watcher.table
        self._changes = self._table.worker_changes
        self._workers: dict[str, Worker] = dict(self._table.workers)
        self._last_claims: dict[str, dict[Slot, Claim]] = {}
        """The last claim of each slot by component, also while the slot has no owner."""
        self._is_counting = False
        self._count_moves()
        watcher.listen(self._changed)

    def add_earlier(self, events: Sequence[Event]) -> None:
        """Prepend the events that another process saw before this history began."""
        since = min(self._started_at, self.events[0].at) if self.events else self._started_at
        earlier = [event for event in events if event.at < since]
        self.events = deque([*earlier, *self.events], maxlen=EVENTS_MAX)

    def _changed(self) -> None:
        if self._changes != self._table.worker_changes:
            self._changes = self._table.worker_changes
            before, self._workers = self._workers, dict(self._table.workers)
            for worker in _missing_from(self._workers, before):
                self.events.append(Event(time.time(), "left" if worker.leaving else "lost", worker.name))
            for worker in _missing_from(before, self._workers):
                self.events.append(Event(time.time(), "joined", worker.name))
        if not self._is_counting:
            self._is_counting = True
            asyncio.get_running_loop().call_later(MOVES_SECONDS, self._count_moves)

    def _count_moves(self) -> None:
        self._is_counting = False
        moves = Counter[tuple[str, str]]()
        for component, claims in self._table.claims.items():
            last = self._last_claims.setdefault(component, {})
            if not isinstance(next(iter(claims), None), int):
                continue  # daemons come and go with their workers
            if last and claims != last:  # in a large app, few components change at a time
                moves.update(
                    (former.worker, claim.worker)
                    for slot, claim in claims.items()
                    if (former := last.get(slot, claim)) is not claim and former.worker != claim.worker
                )
            last.update(claims)
        self.events.extend(Event(time.time(), "moved", *pair, slots) for pair, slots in sorted(moves.items()))


def _missing_from(others: dict[str, Worker], workers: dict[str, Worker]) -> list[Worker]:
    return [worker for name, worker in workers.items() if name not in others or others[name].joined != worker.joined]
