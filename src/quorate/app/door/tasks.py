"""Converts the keys of a task into rows. The first worker that declares the task does this before it joins.

Only that worker knows for certain that the component is a task, and what its retention is. So the keys of a task that
no new worker declares stay as they are. Its old declaration says so, and changes last.

No worker serves the task meanwhile, and each part is stored as rows before it is deleted. So a conversion that was
killed only has to begin again, and what it has converted costs no more time.
"""

from __future__ import annotations

import functools
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Final, final

import msgspec

from quorate.app.core._core import sequence_of
from quorate.app.core.records.head import Head, Result, decode_head
from quorate.app.core.records.messages import PAIR_BYTES, Receipt, StoredMessage
from quorate.app.core.records.tasks import TASK
from quorate.app.core.records.wire import STEP
from quorate.app.delivery.poison import TRIAL
from quorate.app.delivery.receipts import SWEEP_RECEIPT
from quorate.app.door.conversion import PAGE_KEYS, ClaimedComponent, Conversion
from quorate.app.door.old_tasks import REPEAT_SECONDS, carrier_of, receipt_of, receipt_of_result, record_in, row_of_run
from quorate.app.door.placing import place_rows
from quorate.app.state.runs import STEP_RESULT
from quorate.app.state.scan import PacedScan, scan_keys
from quorate.app.state.store import PAGE_ENTRIES, Address, Due, Entry, IndexRange, IndexStore, Listed, Row
from quorate.app.tasks import remnants
from quorate.app.tasks.row import RequestReceipt, TaskRow
from quorate.app.tasks.stores.interface import Change, InsertFence, TaskStore
from quorate.app.transport.waiting import gather_all
from quorate.app.workflows.replay.program import Program

__all__ = ["convert_task", "delete_entries", "messages_of"]

FENCE: Final = "door"
_END_OF_TIME: Final = 1e15
_AFTER_ALL_NAMES: Final = b"\xff" * 8
_INDEXES: Final = ("by_status", "by_group")

_decode_message: Final = msgspec.msgpack.Decoder(StoredMessage).decode


async def convert_task(conversion: Conversion, program: Program) -> None:
    """Replace all that a task has in the store of state by rows, and then declare it as a task."""
    async with conversion.claiming(program.name) as component:
        # A converter that has lost its session can neither delete a key nor insert a row from here on.
        fence = await conversion.tasks.read_fence(FENCE, advance=True)
        task = _OldTask(conversion, component, program, fence)
        await task.convert_runs()
        await task.convert_outcomes()
        await task.convert_receipts()
        await task.convert_results()
        await delete_entries(conversion, component)
    await conversion.redeclare(program.name, TASK)


async def messages_of(
    conversion: Conversion, component: str, *kinds: Listed
) -> AsyncIterator[list[tuple[Row, StoredMessage]]]:
    """Yield the messages that a component has sent, in pages."""
    for kind in kinds:
        async for rows in PacedScan(functools.partial(conversion.store.entries, component, kind, None), PAGE_KEYS):
            yield [(row, _decode_message(row.value or b"")) for row in rows]
            await conversion.advance(len(rows))


@final
class _OldTask:
    def __init__(
        self, conversion: Conversion, component: ClaimedComponent, program: Program, fence: InsertFence
    ) -> None:
        self._conversion, self._component, self._program, self._fence = conversion, component, program, fence
        self._store, self._name = conversion.store, program.name

    async def _place(self, rows: Iterable[TaskRow | None]) -> None:
        conversion, present = self._conversion, [row for row in rows if row is not None]
        await place_rows(
            conversion.tasks, present, has_precedence=True, programs=conversion.programs, fence=self._fence
        )

    # Runs

    async def convert_runs(self) -> None:
        """Insert the row of each run, and delete its head and its items."""
        async for keys in scan_keys(functools.partial(self._store.keys, self._name), b"", PAGE_KEYS):
            addresses, now = [self._conversion.address_of(self._name, key) for key in keys], time.time()
            runs = list(zip(addresses, await gather_all(map(self._read, addresses)), strict=True))
            await self._place(
                row_of_run(self._program, address.key.decode(errors="replace"), head, items, now)
                for address, (_, head, items) in runs
            )
            await gather_all(self._delete(address, *run) for address, run in runs)
            await self._conversion.advance(len(keys))

    async def _read(self, address: Address) -> tuple[int, Head, list[Entry]]:
        version, data = await self._store.load(address)
        head, items = decode_head(data), list[Entry]()
        record = record_in(self._name, head)
        has_more = record is None or bool(head.generations or head.incarnation or record.parents)
        while has_more:
            start = items[-1].name + b"\0" if items else b""
            items += (page := await self._store.scan(address, "item", start, _AFTER_ALL_NAMES, PAGE_ENTRIES))
            has_more = len(page) == PAGE_ENTRIES
        return version, head, items

    async def _delete(self, address: Address, version: int, head: Head, items: list[Entry]) -> None:
        entries = [Entry("item", item.name, None) for item in items]
        await self._component.write(
            address, version, b"", entries + [Entry("index", one, None) for one in head.indexed]
        )

    # Messages and calls that were under way

    async def convert_outcomes(self) -> None:
        """Keep the outcomes that runs have sent, and that their parents have not received."""
        async for messages in messages_of(self._conversion, self._name, "message", "failed"):
            are_handled = await gather_all(self._is_handled(row, message) for row, message in messages)
            waiting = [
                message for (_, message), is_handled in zip(messages, are_handled, strict=True) if not is_handled
            ]
            await self._place(carrier_of(self._name, message, time.time()) for message in waiting)

    async def convert_receipts(self) -> None:
        """Note the messages that have reached a run, and are still in their senders' outboxes."""
        conversion, until = self._conversion, time.time() + REPEAT_SECONDS
        for sender in [name for name, declaration in conversion.declarations.items() if declaration != TASK]:
            async for page in messages_of(conversion, sender, "message"):
                messages = [(row, message) for row, message in page if message.component == self._name]
                are_handled = await gather_all(self._is_handled(row, message) for row, message in messages)
                await self._add_receipts(
                    (message.key, receipt_of(message.id, 0, row.name, until=until))
                    for (row, message), is_handled in zip(messages, are_handled, strict=True)
                    if is_handled
                )

    async def _is_handled(self, row: Row, message: StoredMessage) -> bool:
        if row.kind == "failed" or not self._conversion.has_keys(message.component):
            return False
        receiver = self._conversion.address_of(message.component, message.key)
        if (entry := await self._store.get(receiver, "received", row.name[:PAIR_BYTES])) is None:
            return False
        last, sequence = msgspec.msgpack.decode(entry.value or b"", type=Receipt), sequence_of(row.name)
        return sequence < last.sequence or (sequence == last.sequence and not last.is_skipped)

    async def convert_results(self) -> None:
        """Note the calls that steps and callers with an ``idempotency_key=`` have made, and may repeat."""
        async for page in _timed_entries(self._conversion, self._component):
            results = [due for due in page if due.kind == "result" and not due.name.startswith(TRIAL)]
            receipts = await gather_all(map(self._read_receipt, results))
            await self._add_receipts((due.key, one) for due, one in zip(results, receipts, strict=True) if one)
            await _delete_timed(self._component, [due for due in page if due.kind != "message"])

    async def _read_receipt(self, due: Due) -> RequestReceipt | None:
        entry = await self._store.get(self._conversion.address_of(self._name, due.key), "result", due.name)
        if entry is None or not entry.value:
            return None
        result = msgspec.msgpack.decode(entry.value, type=Result)
        is_step = result.caller.startswith(STEP_RESULT.decode()) and "/" not in result.caller
        return receipt_of_result(result, STEP if is_step else b"", time.time())

    async def _add_receipts(self, receipts: Iterable[tuple[bytes, RequestReceipt]]) -> None:
        by_id: dict[str, list[RequestReceipt]] = {}
        for key, receipt in receipts:
            by_id.setdefault(key.decode(errors="replace"), []).append(receipt)
        while by_id:
            by_id = await _try_adding_receipts(self._conversion.tasks, self._name, by_id, self._fence)


async def _try_adding_receipts(
    store: TaskStore, task: str, receipts: Mapping[str, list[RequestReceipt]], fence: InsertFence
) -> dict[str, list[RequestReceipt]]:
    """Add receipts to rows, or to new remnants. Return those whose rows have changed meanwhile."""
    changes, new_rows = list[Change](), list[TaskRow]()
    for id, stored in zip(receipts, await store.get([(task, id) for id in receipts]), strict=True):
        row = remnants.new_remnant((task, id), time.time()) if stored is None else stored.row
        row = functools.reduce(remnants.add_receipt, receipts[id], row)
        if stored is None:
            new_rows.append(row)
        else:
            changes.append(Change(stored, row))
    revisions = (await store.exchange(changes)).revisions if changes else ()
    are_new = await store.insert(new_rows, may_use_reserve=True, fence=fence) if new_rows else ()
    refused = [change.old.row.id for change, revision in zip(changes, revisions, strict=True) if revision is None]
    refused += [row.id for row, is_new in zip(new_rows, are_new, strict=True) if not is_new]
    return {id: receipts[id] for id in refused}


# Deleting


async def delete_entries(conversion: Conversion, component: ClaimedComponent) -> None:
    """Delete all entries of a component but its items: reminders, messages, receipts, results and index rows."""
    store, name = conversion.store, component.name
    async for page in _timed_entries(conversion, component):
        await _delete_timed(component, page)
    async for messages in messages_of(conversion, name, "failed"):
        await component.delete((row.key, Entry("failed", row.name, None)) for row, _ in messages)
    if isinstance(store, IndexStore):
        start = b""
        while matches := (await store.search(IndexRange(name, "", start, _AFTER_ALL_NAMES), PAGE_KEYS, False))[0]:
            await component.delete((match.key, Entry("index", match.name, None)) for match in matches)
            await conversion.advance(len(matches))
            start = matches[-1].name + matches[-1].key + b"\0"
        await gather_all(store.seal(name, index, b"") for index in _INDEXES)


async def _timed_entries(conversion: Conversion, component: ClaimedComponent) -> AsyncIterator[list[Due]]:
    page: list[Due] = []
    for slot_id in component.epochs:
        async for due in conversion.store.due(slot_id, _END_OF_TIME):
            page.append(due)
            if len(page) == PAGE_KEYS:
                yield page
                page = []
                await conversion.advance(PAGE_KEYS)
    if page:
        yield page


async def _delete_timed(component: ClaimedComponent, page: Sequence[Due]) -> None:
    """Delete timed entries, and first the receipts that they would release."""
    sweeps = [due for due in page if due.kind == "sweep" and due.name.startswith(SWEEP_RECEIPT)]
    receipts = [(due.key, Entry("received", due.name.removeprefix(SWEEP_RECEIPT), None)) for due in sweeps]
    await component.delete([*receipts, *((due.key, Entry(due.kind, due.name, None)) for due in page)])
