"""Converts the tasks that were enqueued and had no run yet: rows under ``incoming/``, and the messages of their relay.

A caller of an earlier release writes such rows for as long as the row ``OLD_GUARD`` exists, and nothing can make it
refuse with an error that says why. So in an app that has this row, the oldest worker keeps converting them. Each new
row has a receipt that names its old one, so that it is recognized even if it has ended and was erased in between.
"""

from __future__ import annotations

import asyncio
import logging
import math
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from quorate.aio import Client
from quorate.api import op
from quorate.api.watch import POLL_SECONDS, WatchedHistory
from quorate.app.common.batches import in_batches
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.head import decode_head
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import Error
from quorate.app.delivery.relay_state import RelayState
from quorate.app.delivery.row_starts import ROW_HEADER
from quorate.app.door.conversion import PAGE_KEYS, Conversion
from quorate.app.door.incoming import INCOMING, RELAY, decode_incoming, source_of, task_of
from quorate.app.door.old_tasks import REPEAT_SECONDS, receipt_of
from quorate.app.door.placing import place_rows, without_staging
from quorate.app.door.tasks import delete_entries, messages_of
from quorate.app.limits.records import check_group, check_priority
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.store import Address
from quorate.app.stores.binding import Binding
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.new_rows import INCARNATION_LENGTH, input_in
from quorate.app.tasks.row import VERSION, TaskRow
from quorate.app.tasks.stores.interface import TaskStore
from quorate.app.tasks.stores.opening import open_task_store
from quorate.app.transport.waiting import gather_all
from quorate.app.workflows.journal.records import StartOptions, shorten
from quorate.app.workflows.replay.program import Program
from quorate.app.workflows.workflow import check_run_id
from quorate.client.keys import prefix_end
from quorate.errors import InvalidArgument, QuorateError
from quorate.recipes.claims import guarded_rows_max
from quorate.store import KeyValue

__all__ = ["OLD_GUARD", "convert_enqueued", "delete_keys", "follow_old_callers"]

OLD_GUARD: Final = "live/incoming"
FENCE: Final = "incoming"
RETRY_SECONDS: Final = 1.0

_log = logging.getLogger("quorate.app")
_decode_options: Final = msgspec.msgpack.Decoder(tuple[msgspec.Raw, StartOptions]).decode


async def convert_enqueued(conversion: Conversion) -> None:
    """Convert the messages of the relay, remove the relay, and convert the rows that it has not read."""
    client, tasks, programs = conversion.client, conversion.tasks, conversion.programs
    if RELAY in conversion.declarations:
        async with conversion.claiming(RELAY) as relay:
            fence = await tasks.read_fence(FENCE, advance=True)
            version, head = await conversion.store.load(address := Address(RELAY, 0, b""))
            await delete_keys(
                client, [name for name in RelayState.of(decode_head(head)).settled if type(name) is bytes]
            )
            async for messages in messages_of(conversion, RELAY, "message", "failed"):
                rows = [_row_of_message(message, is_set_aside=row.kind == "failed") for row, message in messages]
                await place_rows(tasks, rows, has_precedence=False, programs=programs, fence=fence)
            await relay.write(address, version, b"", ())
            await delete_entries(conversion, relay)
        await conversion.redeclare(RELAY, None)
    start = INCOMING
    while await client.range(start, prefix_end(INCOMING), limit=1):
        names = await _convert_page(client, tasks, programs, start, 0.0)
        await conversion.advance(len(names))
        if len(names) < PAGE_KEYS:  # old callers may be adding more
            return
        start = names[-1] + b"\0"


async def follow_old_callers(
    binding: Binding, watcher: TableWatcher, get_name: Callable[[], str], programs: Mapping[str, Program]
) -> None:
    """Convert new rows under ``incoming/`` whenever this worker is the oldest. Runs until it is canceled."""
    client, last_error = binding.client, ""
    while True:
        oldest = min(watcher.table.workers.values(), key=operator.attrgetter("leaving", "joined"), default=None)
        if oldest is None or oldest.name != get_name():
            await watcher.change(POLL_SECONDS)
            continue
        try:
            if first := await client.range(prefix=INCOMING, limit=1):
                async with open_task_store(client, binding.catalog) as store:
                    tasks = without_staging(store)
                    while await _convert_page(client, tasks, programs, INCOMING, time.time() + REPEAT_SECONDS):
                        pass
            else:
                history = WatchedHistory(client._core, INCOMING, True, first.revision)
                while not history.events:
                    await client._runner.run(history.fetch(POLL_SECONDS))
        except QuorateError as error:
            if type(error).__name__ != last_error:
                _log.warning("cannot convert the tasks that programs of an earlier release enqueue: %s", error)
            last_error = type(error).__name__
            await asyncio.sleep(RETRY_SECONDS)


async def _convert_page(
    client: Client, tasks: TaskStore, programs: Mapping[str, Program], start: bytes, until: float
) -> list[bytes]:
    """Convert the first rows from a name on, and return their names. Their receipts last ``until`` that time."""
    fence = await tasks.read_fence(FENCE, advance=True)  # no other process can insert what it has read before
    page = await client.range(start, prefix_end(INCOMING), limit=PAGE_KEYS)
    # Of two rows with one id, the first to be stored wins, even if the clocks of their callers differ.
    rows = [_row_of_incoming(row, until) for row in sorted(page, key=operator.attrgetter("create_revision"))]
    await place_rows(tasks, rows, has_precedence=False, programs=programs, fence=fence)
    await delete_keys(client, names := [row.key for row in page])
    return names


async def delete_keys(client: Client, names: Sequence[bytes]) -> None:
    """Delete keys, also in a full store."""
    batches = in_batches(names, guarded_rows_max(client.capabilities))
    await gather_all(commit_with_reserve(client.transaction().then(*map(op.delete, batch))) for batch in batches)


# Decoding


def _row_of_incoming(stored: KeyValue, until: float) -> TaskRow:
    task, source = task_of(stored.key), source_of(stored.key)
    try:
        start = decode_incoming(stored.value)
    except (ValueError, msgspec.DecodeError) as error:
        return _unreadable(task, source, stored.value, error)
    message = StoredMessage("", task, start.id.encode(), "", "start_with", start.arguments, time.time(), start.headers)
    return _row_of_start(replace(message, signature=start.signature), source, until)


def _row_of_message(message: StoredMessage, *, is_set_aside: bool) -> TaskRow:
    headers = dict(message.headers or {})
    source = headers.pop(ROW_HEADER, message.id).encode("latin-1", "replace")
    row = _row_of_start(replace(message, headers=headers), source, 0.0)
    return _failed(row, f"its start was set aside: {message.error}") if is_set_aside else row


def _row_of_start(start: StoredMessage, source: bytes, until: float) -> TaskRow:
    now = time.time()
    try:
        id = check_run_id(start.key, start.component).decode()
        input, options = input_in(start.arguments), _decode_options(start.arguments)[1]
        check_group(options.group or None)
        check_priority(options.priority or 0)
        if not all(0 <= seconds < math.inf for seconds in (options.since or 0, options.after, options.deadline or 0)):
            raise ValueError(f"invalid times in {options}")
    except (InvalidArgument, msgspec.DecodeError, ValueError, IndexError) as error:
        return _unreadable(start.component, source, start.arguments, error)
    enqueued = min(options.since or start.sent_at, now)
    return TaskRow(
        VERSION, start.component, id, "delayed" if enqueued + options.after > now else "waiting",
        _incarnation_of(source), input, enqueued, enqueued + options.after, time.time_ns(), options.group,
        options.priority or 0, None if options.deadline is None else enqueued + options.deadline, start.headers or None,
        signature=start.signature, origin=options.origin, receipts=(receipt_of(source, until=until),),
    )  # fmt: skip


def _incarnation_of(source: bytes) -> str:
    return fingerprint(source)[:INCARNATION_LENGTH]


def _unreadable(task: str, source: bytes, data: bytes, error: Exception) -> TaskRow:
    incarnation, now = _incarnation_of(source), time.time()
    row = TaskRow(VERSION, task or "?", f"?~{incarnation}", "waiting", incarnation, data, now, now, signature=b"")
    return _failed(row, f"its start cannot be decoded: {error}")


def _failed(row: TaskRow, problem: str) -> TaskRow:
    """Return a run that stays until an operator resumes or erases it, as a message that was set aside did."""
    reason = shorten(f"{row.task} {row.id!r} has not been run, because {problem}")
    error = Error("StepFailed", reason, "InvalidArgument", reason, position=1)
    return replace(row, state="failed", reason=reason, error=error, ended=time.time())
