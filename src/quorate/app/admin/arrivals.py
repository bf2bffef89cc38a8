"""Waits until the tasks that were stored earlier have become runs. A cancel would miss them otherwise.

Such a task is first a row, either of ``enqueue`` or of an outbox table, then perhaps a message of a relay, and then a
run. The wait follows that order, so it cannot miss a task that moves on meanwhile. Later tasks do not prolong it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final, NoReturn

import msgspec

from quorate.app.admin.connection import Admin
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import RunFilter
from quorate.app.common.entropy import random_id
from quorate.app.common.names import list_names
from quorate.app.core.records.messages import StoredMessage
from quorate.app.database.relay import define_relay
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.model.definition import Declarer
from quorate.app.model.extensions import Extensions
from quorate.app.state.scan import PacedScan
from quorate.app.tasks.intake.listing import estimate_row_count, find_folders, name_cache_of, peek_rows
from quorate.app.tasks.intake.pending import EarlierRows
from quorate.app.tasks.intake.relay import RELAY
from quorate.app.tasks.intake.rows import INCOMING, task_of
from quorate.app.workflows.operations.control import RunControl
from quorate.errors import NoSuchRun, QuorateError, Unreachable

__all__ = ["describe_omissions", "wait_for_arrivals", "wait_for_run_with_id"]

POLL_SECONDS: Final = 0.1
STALL_SECONDS: Final = 30.0
"""The wait ends with an error if no task has arrived for this long."""
PAGE_ROWS: Final = 128
HURRY_TIMEOUT: Final = 0.5
"""This is short, because the next request probably reaches another owner, which may not be stalled."""


async def wait_for_arrivals(
    reader: AppRuns, workflows: Collection[str], on_progress: Callable[[int], None] | None = None
) -> None:
    """Return when the earlier tasks of these workflows have runs. Raises Unreachable if they stop arriving.

    ``on_progress`` gets an estimate of how many tasks are left.
    """
    admin, names = reader.admin, {name for name in workflows if not reader.admin.table.is_undeclared(name)}
    _, revision = await peek_rows(admin.client, INCOMING)
    enqueued = {
        folder: EarlierRows(admin.client, task_of(folder), revision) for folder in await _find_folders(admin, names)
    }
    relays = reader.relays
    last_rows = {relay: await _read_last_rows(admin, relay, names) for relay in relays if relay != RELAY}

    async def count_rows() -> int:
        counts = [await _ask_outbox(admin, relay, "count_rows", rows) for relay, rows in last_rows.items() if rows]
        folders = [folder for folder, rows in enqueued.items() if not await rows.are_gone()]
        tasks = set(map(task_of, folders)).union(*(last_rows.values() if any(counts) else ()))
        await asyncio.gather(*[_hurry(reader, task) for task in tasks])
        return int(sum(counts)) + max(await estimate_row_count(admin.client, folders), len(folders))

    await _wait_for_none(admin, count_rows, on_progress)
    earlier = await _find_undelivered(reader, relays, names)

    async def count_messages() -> int:
        return len(earlier and earlier & await _find_undelivered(reader, relays, names))

    await _wait_for_none(admin, count_messages, on_progress)


async def wait_for_run_with_id(reader: AppRuns, workflows: Collection[str], id: str) -> None:
    """Wait until one of the workflows has a run with this id, or until no task that was enqueued earlier is left.

    Raises NoSuchRun if rows that ``enqueue`` stored before this call still remain after the timeout.
    """
    # An app may have a thousand tasks, so wait only for the tasks that have enqueued rows.
    if len(workflows) > 1:
        workflows = [task_of(folder) for folder in await _find_folders(reader.admin, workflows)]
    waits = [asyncio.ensure_future(reader.find_run(workflow, id)) for workflow in workflows]
    try:
        for wait in asyncio.as_completed(waits):
            workflow = await wait
            with contextlib.suppress(NoSuchRun):
                await reader.load(workflow, id.encode(errors="backslashreplace"))
                return
    finally:
        for task in waits:
            task.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


async def describe_omissions(reader: AppRuns, filter: RunFilter) -> list[str]:
    """Return notes on the tasks that a list or a selection lacks, although they may match its filter."""
    notes = [] if {"queued", "running"}.isdisjoint(filter.statuses) else [await _describe_arrivals(reader, filter)]
    unreadable = [] if filter.workflow else await reader.find_unreadable_workflows()
    if names := [name for name in unreadable if filter.queue in ("", await reader.queue_of(name))]:
        advice = "run a version of the app that does" if reader.is_direct else "pass --store to read them"
        notes.append(f"this leaves out any runs of {list_names(names)}, which no worker declares: {advice}")
    return [note for note in notes if note]


async def _describe_arrivals(reader: AppRuns, filter: RunFilter) -> str:
    admin, workflows = reader.admin, await reader.select_workflows(filter)
    if filter.workflow or filter.queue:
        folders = await _find_folders(admin, workflows or [filter.workflow])
    else:  # this includes tasks that no worker has declared yet
        folders = [INCOMING]
    count = await estimate_row_count(admin.client, folders)
    relays = [] if admin.table.workers else reader.relays
    count += len(await _find_undelivered(reader, relays, workflows))
    has_outbox = any(relay != RELAY for relay in relays)
    parts = [f"{count:,} enqueued task{'s' * (count != 1)}"] * bool(count)
    parts += ["the tasks in the database's outbox"] * has_outbox
    cause = "" if admin.table.workers else "no worker runs, so "
    lack = "has no run" if count == 1 and not has_outbox else "have no runs"
    return f"{cause}this leaves out {' and '.join(parts)}, which {lack} yet" if parts else ""


async def _hurry(reader: AppRuns, task: str) -> None:
    """Ask for the status of a run that does not exist, which hurries its task; see ``dispatch/held_starts.py``."""
    admin = reader.admin
    if not reader.has_no_owners(task):
        with contextlib.suppress(QuorateError):
            await RunControl(admin.name, admin.caller(), admin.table, HURRY_TIMEOUT).status(task, random_id(12))


async def _wait_for_none(
    admin: Admin, count: Callable[[], Awaitable[int]], on_progress: Callable[[int], None] | None
) -> None:
    former, changed_at, name_cache = 0, time.monotonic(), name_cache_of(admin.client)
    while True:
        began = time.monotonic()
        if not (left := await count()):
            return
        if left != former:
            former, changed_at = left, time.monotonic()
        elif time.monotonic() - changed_at >= STALL_SECONDS + (name_cache.delay_seconds if name_cache else 0.0):
            raise Unreachable(
                f"nothing was canceled, because earlier tasks have no runs yet, and none has arrived for "
                f"{STALL_SECONDS:g} s ({left:,} left): `quorate app status {admin.name}` says why; --no-wait leaves "
                "them out"
            )
        if on_progress is not None:
            on_progress(left)
        await asyncio.sleep(max(POLL_SECONDS, 3 * (time.monotonic() - began)))


async def _find_folders(admin: Admin, workflows: Collection[str]) -> list[bytes]:
    """Return the folders of those tasks that have rows of ``enqueue``."""
    return [folder for folder in await find_folders(admin.client) if task_of(folder) in workflows]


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
