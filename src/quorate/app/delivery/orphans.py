"""Finds the messages and sweeps of daemons whose worker or node is gone for good.

The slot of a daemon is the name of its worker or node, so no other worker takes it over. The first worker of the
component claims such a slot until its outbox is empty, or until that name returns. It does not activate the daemon.

It does the same whenever a result or a receipt of that slot is due. A store cannot list those across slots, so each
worker records the slots of its daemons. The record of a slot is deleted after the last of its timed entries.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.slots import SlotId, claim_key
from quorate.app.model.definition import Definition
from quorate.app.placement.table import PLACES, Table, Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.base_store import BaseStore
from quorate.app.state.scan import PacedScan
from quorate.app.state.store import Row
from quorate.app.stores.reserve import commit_with_reserve

__all__ = ["OrphanFinder"]

PAUSE_SECONDS: Final = 0.2
BUSY_SECONDS: Final = 2.0
IDLE_SECONDS: Final = 60.0
"""The polling intervals with and without orphans. A worker that joins or leaves also triggers a read."""
PAGE_ROWS: Final = 16

_log = logging.getLogger("quorate.app")


@final
class OrphanFinder:
    """Decides which slots of absent daemons one worker should own. ``changed`` is set by each change of placement."""

    def __init__(
        self, client: Client, watcher: TableWatcher, store: BaseStore, definitions: Iterable[Definition]
    ) -> None:
        self.changed: Final = asyncio.Event()
        self._client = client
        self._table = table = watcher.table
        self._store = store
        self._daemons = [one for one in definitions if one.is_daemon and one.state == "store"]
        self._seen, self._joined = -1, 0
        if self._daemons:
            watcher.listen(lambda: self.changed.set() if table.placement_changes != self._seen else None)

    async def update(self, name: str, orphans: dict[SlotId, bool], on_change: Callable[[], None]) -> float:
        """Note in ``orphans`` for each slot whether the worker ``name`` should own it. Returns when to repeat that."""
        table, self._seen, is_busy = self._table, self._table.placement_changes, True
        try:
            if (worker := table.workers.get(name)) is not None and worker.joined != self._joined:
                for daemon in self._daemons:
                    row = op.put(f"{PLACES}{daemon.name}/{_place(worker, daemon)}", b"1")
                    await commit_with_reserve(self._client.transaction().then(row))
                self._joined = worker.joined
            wanted = {
                (daemon.name, place)
                for daemon in self._daemons
                if _adopter(table, daemon) == name
                for place in await self._places_with_messages(daemon.name) + await self._places_with_sweeps(daemon)
                if not _is_present(table, daemon, place)
            }
        except Exception as error:  # a custom store may raise anything
            _log.debug("cannot look for the messages of former daemons: %s", error)
        else:
            if wanted != {slot_id for slot_id, is_wanted in orphans.items() if is_wanted}:
                orphans.update(dict.fromkeys(orphans, False) | dict.fromkeys(wanted, True))
                on_change()
            is_busy = bool(wanted)
        await asyncio.sleep(PAUSE_SECONDS)
        return BUSY_SECONDS if is_busy else IDLE_SECONDS

    async def _places_with_sweeps(self, daemon: Definition) -> list[str]:
        """Return the absent places that have something to sweep now, and forget those that have no timed entries."""
        client, prefix, places = self._client, f"{PLACES}{daemon.name}/", []
        for row in await client.range(prefix=prefix):
            place, now = row.key.decode().removeprefix(prefix), time.time()
            if _is_present(self._table, daemon, place):
                continue
            entries = [entry async for entry in self._store.due((daemon.name, place), now)]
            if any(entry.kind != "reminder" and entry.due <= now for entry in entries):
                places.append(place)
            elif not entries:
                await self._forget((daemon.name, place), row.key, row.mod_revision)
        return places

    async def _forget(self, slot_id: SlotId, key: bytes, revision: int) -> None:
        """Delete the record of a slot without timed entries, once no commit of its former owner can add one."""
        is_unclaimed = op.missing(claim_key(*slot_id))  # the table may be behind
        touch = self._client.transaction().when(is_unclaimed, op.mod_revision(key) == revision).then(op.put(key, b"1"))
        if not (touched := await commit_with_reserve(touch)):
            return
        # Epochs are revisions, so this one is above that of each former owner and below that of each later one.
        await self._store.take(slot_id, touched.revision)
        if not [entry async for entry in self._store.due(slot_id, time.time())]:
            unchanged = op.mod_revision(key) == touched.revision
            await commit_with_reserve(self._client.transaction().when(unchanged).then(op.delete(key)))
            await self._store.forget_slot(slot_id, touched.revision)

    async def _places_with_messages(self, component: str) -> list[str]:
        places, scan = dict[str, None](), PacedScan(partial(self._store.entries, component, "message", None), PAGE_ROWS)
        async for rows in scan:
            places.update(dict.fromkeys(str(row.slot) for row in rows))
            scan.after = Row(component, rows[-1].key, "message", rows[-1].slot, b"\xff", None)  # skips that place
        return list(places)


def _adopter(table: Table, daemon: Definition) -> str:
    """Return the worker that adopts the orphaned slots of a daemon: the one that has joined first."""
    return next((worker.name for worker in table.candidates(daemon.name)), "")


def _is_present(table: Table, daemon: Definition, place: str) -> bool:
    workers = (worker for worker in table.workers.values() if daemon.name in worker.offers and not worker.dedicated)
    return any(_place(worker, daemon) == place for worker in workers)


def _place(worker: Worker, daemon: Definition) -> str:
    return worker.node if daemon.declaration.kind == "daemon per node" else worker.name
