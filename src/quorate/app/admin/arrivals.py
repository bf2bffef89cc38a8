"""Waits until the earlier rows of outboxes have become runs. A cancel would miss them otherwise.

The start of a workflow may be a message of the relay in between. The wait follows that order, so it cannot miss a start
that moves on meanwhile. Later rows do not prolong it.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final, NoReturn

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import RunFilter
from quorate.app.common.names import list_names
from quorate.app.core.records.messages import StoredMessage
from quorate.app.database.relay import define_relay
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.model.definition import Declarer
from quorate.app.model.extensions import Extensions
from quorate.app.state.scan import PacedScan
from quorate.app.stores.binding import StoreRecord
from quorate.app.tasks.counting.offline import NOT_CONVERTED
from quorate.errors import Unreachable

__all__ = ["describe_omissions", "wait_for_arrivals"]

POLL_SECONDS: Final = 0.1
STALL_SECONDS: Final = 30.0
"""The wait ends with an error if no task has arrived for this long."""
PAGE_ROWS: Final = 128


async def wait_for_arrivals(
    reader: AppRuns, workflows: Collection[str], on_progress: Callable[[int], None] | None = None
) -> None:
    """Return when the earlier tasks of these workflows have runs. Raises Unreachable if they stop arriving.

    ``on_progress`` gets an estimate of how many tasks are left.
    """
    admin, names = reader.admin, {name for name in workflows if not reader.admin.table.is_undeclared(name)}
    relays = reader.relays if admin.table.workers else []
    last_rows = {relay: await _read_last_rows(admin, relay, names) for relay in relays}

    async def count_rows() -> int:
        return sum([await _ask_outbox(admin, relay, "count_rows", rows) for relay, rows in last_rows.items() if rows])

    await _wait_for_none(admin, count_rows, on_progress)
    earlier = await _find_undelivered(reader, relays, names)

    async def count_messages() -> int:
        return len(earlier and earlier & await _find_undelivered(reader, relays, names))

    await _wait_for_none(admin, count_messages, on_progress)


async def describe_omissions(reader: AppRuns, filter: RunFilter) -> list[str]:
    """Return notes on the tasks that a list or a selection lacks, although they may match its filter."""
    admin, notes = reader.admin, []
    if not {"queued", "running"}.isdisjoint(filter.statuses):
        if reader.relays:
            cause = "" if admin.table.workers else "no worker runs, so "
            notes.append(f"{cause}this leaves out the tasks in the database's outbox, which have no runs yet")
        if not (filter.workflow or filter.queue) and (unknown := await reader.find_unknown_tasks()):
            notes.append(
                f"this leaves out the runs of {list_names(unknown)}, which no worker has declared: pass the name"
            )
    if admin.table.declarations and not (admin.table.workers or (await StoreRecord.read(admin.client)).is_converted):
        notes.append(NOT_CONVERTED)
    unreadable = [] if filter.workflow else await reader.find_unreadable_workflows()
    if names := [name for name in unreadable if filter.queue in ("", await reader.queue_of(name))]:
        advice = "run a version of the app that does" if reader.is_direct else "pass --store to read them"
        notes.append(f"this leaves out any runs of {list_names(names)}, which no worker declares: {advice}")
    return notes


async def _wait_for_none(
    admin: Admin, count: Callable[[], Awaitable[int]], on_progress: Callable[[int], None] | None
) -> None:
    former, changed_at = 0, time.monotonic()
    while True:
        began = time.monotonic()
        if not (left := await count()):
            return
        if left != former:
            former, changed_at = left, time.monotonic()
        elif time.monotonic() - changed_at >= STALL_SECONDS:
            raise Unreachable(
                f"nothing was canceled, because earlier tasks have no runs yet, and none has arrived for "
                f"{STALL_SECONDS:g} s ({left:,} left): `quorate app status {admin.name}` says why; --no-wait leaves "
                "them out"
            )
        if on_progress is not None:
            on_progress(left)
        await asyncio.sleep(max(POLL_SECONDS, 3 * (time.monotonic() - began)))


async def _read_last_rows(admin: Admin, relay: str, workflows: Collection[str]) -> dict[str, int]:
    """Return the number of the last row in an outbox table, for each of the workflows that has a row."""
    if not any(relay in worker.offers for worker in admin.table.workers.values()):
        return {}  # the app has dropped this database
    last_rows: dict[str, int] = await _ask_outbox(admin, relay, "last_rows")
    return {name: number for name, number in last_rows.items() if name in workflows}


async def _ask_outbox(admin: Admin, relay: str, method: str, *arguments: object) -> Any:
    def no_runtime() -> NoReturn:
        raise AssertionError("the reference is made by its caller")

    definition = define_relay(Declarer(admin.name, Extensions(), no_runtime), relay.removeprefix(RELAY_PREFIX))
    return await getattr(admin.caller().reference(definition, b"", 0, admin.timeout, None), method)(*arguments)


async def _find_undelivered(reader: AppRuns, relays: list[str], workflows: Collection[str]) -> set[str]:
    """Return the ids of the relays' messages to these workflows. A relay has only a few thousand for each."""
    ids = set()
    for relay in relays:
        async for rows in PacedScan(functools.partial(reader.store.entries, relay, "message", None), PAGE_ROWS):
            messages = (msgspec.msgpack.decode(row.value or b"", type=StoredMessage) for row in rows)
            ids |= {message.id for message in messages if message.component in workflows}
    return ids
