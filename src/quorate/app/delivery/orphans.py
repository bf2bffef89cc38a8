"""Finds the messages and sweeps of daemons whose worker or node is gone for good.

The slot of a daemon is the name of its worker or node, so no other worker takes it over. The first worker of the
component claims such a slot until its outbox is empty, or until that name returns. It does not activate the daemon.

It does the same whenever a result or a receipt of that slot is due. A store cannot list those across slots, so each
worker records the slots of its daemons. The record of a slot is deleted after the last of its timed entries.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from typing import Final

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.slots import SlotId, claim_key
from quorate.app.model.definition import Definition
from quorate.app.placement.table import PLACES, Table, Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.store import Row, StateStore
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.transport.waiting import wait_for

__all__ = ["watch_orphans"]

PAUSE_SECONDS: Final = 0.2
BUSY_SECONDS: Final = 2.0
IDLE_SECONDS: Final = 60.0
"""The polling intervals with and without orphans. A worker that joins or leaves also triggers a read."""
PAGE_ROWS: Final = 16

_log = logging.getLogger("quorate.app")


async def watch_orphans(
    name: str,
    definitions: Iterable[Definition],
    watcher: TableWatcher,
    store: StateStore,
    orphans: dict[SlotId, bool],
    on_change: Callable[[], None],
) -> None:
    """Keep ``orphans`` up to date, which says for each slot whether the worker ``name`` should own it."""
    daemons = [one for one in definitions if one.declaration.kind.startswith("daemon") and one.state == "store"]
    table, changed, seen = watcher.table, asyncio.Event(), -1
    client, joined = watcher._client, 0
    watcher.listen(lambda: changed.set() if table.placement_changes != seen else None)
    while daemons:
        changed.clear()
        seen, is_busy = table.placement_changes, True
        try:
            if (worker := table.workers.get(name)) is not None and worker.joined != joined:
                for daemon in daemons:
                    row = op.put(f"{PLACES}{daemon.name}/{_place(worker, daemon)}", b"1")
                    await commit_with_reserve(client.transaction().then(row))
                joined = worker.joined
            wanted = {
                (daemon.name, place)
                for daemon in daemons
                if _adopter(table, daemon) == name
                for place in await _places_with_messages(store, daemon.name)
                + await _places_with_sweeps(client, store, table, daemon)
                if not _is_present(table, daemon, place)
            }
        except Exception as error:  # a custom store may raise anything
            _log.debug("cannot look for the messages of former daemons: %s", error)
        else:
            if wanted != {slot_id for slot_id, is_wanted in orphans.items() if is_wanted}:
                orphans.update(dict.fromkeys(orphans, False) | dict.fromkeys(wanted, True))
                on_change()
            is_busy = bool(wanted)
        with contextlib.suppress(asyncio.TimeoutError):
            await wait_for(changed.wait(), BUSY_SECONDS if is_busy else IDLE_SECONDS)
        await asyncio.sleep(PAUSE_SECONDS)


def _adopter(table: Table, daemon: Definition) -> str:
    """Return the first worker of a version that adopts slots, which is also the first that orders messages."""
    return next((worker.name for worker in table.candidates(daemon.name) if worker.orders_messages), "")


def _is_present(table: Table, daemon: Definition, place: str) -> bool:
    workers = (worker for worker in table.workers.values() if daemon.name in worker.offers)
    return any(_place(worker, daemon) == place for worker in workers)


def _place(worker: Worker, daemon: Definition) -> str:
    return worker.node if daemon.declaration.kind == "daemon per node" else worker.name


async def _places_with_sweeps(client: Client, store: StateStore, table: Table, daemon: Definition) -> list[str]:
    """Return the absent places that have something to sweep now, and forget those that have no timed entries."""
    prefix, places = f"{PLACES}{daemon.name}/", []
    for row in await client.range(prefix=prefix):
        place, now = row.key.decode().removeprefix(prefix), time.time()
        if _is_present(table, daemon, place):
            continue
        entries = [entry async for entry in store.due((daemon.name, place), now)]
        if any(entry.kind != "reminder" and entry.due <= now for entry in entries):
            places.append(place)
        elif not entries and await client.get(claim_key(daemon.name, place)) is None:  # the table may be behind
            unchanged = op.mod_revision(row.key) == row.mod_revision
            await commit_with_reserve(client.transaction().when(unchanged).then(op.delete(row.key)))
    return places


async def _places_with_messages(store: StateStore, component: str) -> list[str]:
    places, after = dict[str, None](), None
    while rows := await store.entries(component, "message", None, after, PAGE_ROWS):
        places.update(dict.fromkeys(str(row.slot) for row in rows))
        last = rows[-1]
        after = Row(component, last.key, "message", last.slot, b"\xff", None)  # skips the rest of that place
    return list(places)
