"""Erases the runs whose retention has passed: for each slot, oldest first, in batches, and without activating them.

A run that has only a head, or a few rows, is deleted by one commit. A larger run is erased like a component's key, and
sweeps delete its rows later. Runs with a journal of version 1 are erased by their own reminder instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Hashable
from typing import Final, final

import msgspec

from quorate.app.cleanup.erasure import erase_result
from quorate.app.core._core import Batch, Changes
from quorate.app.core.records.call_id import CallId
from quorate.app.core.records.head import Head, Result
from quorate.app.core.records.rows import BUNDLE
from quorate.app.core.records.runs import erasure_name, is_erasure
from quorate.app.delivery.fair_queue import QueuePolicy
from quorate.app.delivery.work import Done, QueueId, Verdict, WorkItem, WorkKind
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import PAGE_ENTRIES, KeyState
from quorate.app.state.runs import ENDED_RUNS
from quorate.app.state.store import Address, Due, Entry
from quorate.errors import Moved, QuorateError

__all__ = ["Retention"]

ERASURE_POLICY: Final = QueuePolicy(8, 1)
BATCH_RUNS: Final = 128
ERASURE_DELAY_FRACTION: Final = 0.2
ERASURE_DELAY_SECONDS_MAX: Final = 30.0
"""To batch a slot's runs, an erasure may be delayed by this fraction of the retention, but at most by this many
seconds. The limit is well below one minute, after which health would report the erasure as overdue."""
BUSY_SECONDS: Final = 5.0
"""How long an erasure waits for a run that is busy."""
SWEEP_SECONDS: Final = 60.0
"""If a result's row is due within this time, a sweep may be changing it, so the erasure leaves the rows to sweeps."""
CALLERS_MAX: Final = 10_000


class _RecordFields(msgspec.Struct, gc=False):
    ended: float | None = None
    parents: int = 0
    has_results: bool = False


_decode: Final = msgspec.msgpack.Decoder(_RecordFields).decode


@final
class Retention(WorkKind):
    """The background work that erases a worker's ended runs. The runs of one slot form one work item."""

    entry_kinds = (ENDED_RUNS,)

    def __init__(self, host: Host) -> None:
        self._host = host
        self._clock = host.storage.clock
        self._answered_below: dict[str, int] = {}
        """For each recent caller, the call number below which all its calls have been answered or abandoned."""

    def note_caller(self, caller: str, lowest: int) -> None:
        """Record that all calls of ``caller`` below the number ``lowest`` are answered; see :class:`CallId`.

        Those calls will not be repeated, so their runs can be erased without leaving a mark against duplicates.
        """
        if (
            lowest > self._answered_below.get(caller, 0) and "/" not in caller
        ):  # a "/" marks a nested call, whose caller name is rarely used again
            if len(self._answered_below) >= CALLERS_MAX:
                self._answered_below.clear()
            self._answered_below[caller] = lowest

    def is_late_duplicate(self, call_id: CallId) -> bool:
        """Return whether the caller is already done with this call.

        If so, its run may have been erased without a mark.
        """
        return call_id.number < self._answered_below.get(call_id.caller, 0)

    def label(self, name: bytes, receiver: Hashable) -> str:
        """See :class:`WorkKind`."""
        return "erasing the ended runs of its slot"

    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """See :class:`WorkKind`."""
        return ERASURE_POLICY, item.owned.slot_id[0], item.owned.slot_id

    async def attempt(self, item: WorkItem) -> Verdict:
        """Erase all runs of a slot that are due. A failure to erase one run does not stop the others."""
        owned, now, later = item.owned, self._clock.now(), math.inf
        retention = owned.definition.cls.__quorate_program__.retention  # type: ignore[attr-defined]
        store, batch, errors = owned.state.storage.store, list[Due](), list[QuorateError]()
        await owned.state.take()
        async for row in getattr(store, "due_erasures", store.due)(owned.slot_id, now):
            if row.due > now:
                later = min(later, row.due)
            elif row.kind == "reminder" and is_erasure(row.name):
                batch.append(row)
            if len(batch) == BATCH_RUNS:
                errors, batch = (errors + await self._erase_all(owned, batch, retention))[:1], []
        if errors := errors + await self._erase_all(owned, batch, retention):
            raise errors[0]
        pause = 0.0 if self._clock.is_manual else min(retention * ERASURE_DELAY_FRACTION, ERASURE_DELAY_SECONDS_MAX)
        return Done(due=None if later == math.inf else max(later, now + pause))

    async def _erase_all(self, owned: OwnedSlot, rows: list[Due], retention: float) -> list[QuorateError]:
        if owned.closing:
            raise Moved(f"the slot of {owned.definition.name} is moving")
        states = [owned.open(row.key) for row in rows]
        try:
            loads = [state.load() for state in states if not state.prefetch()]
            await asyncio.gather(*loads, return_exceptions=True)
            errors, others = list[BaseException | None](), []
            note_outcome = errors.append
            for state, row in zip(states, rows, strict=True):
                try:
                    if not state.is_loaded:
                        await state.load()
                    if row.key in owned.activations or _may_have_rows(state.latest):
                        others.append(functools.partial(self._erase_with_rows, owned, state, row.name, retention))
                    else:
                        self._erase(state, row.name, retention, []).callbacks.append(note_outcome)
                except QuorateError as error:  # noqa: PERF203
                    errors.append(error)
            errors += await asyncio.gather(*(erase() for erase in others), return_exceptions=True)
            # most erasures share a transaction, so waiting for the last one first saves futures
            for state in reversed(states):
                if state.queue:
                    with contextlib.suppress(QuorateError):
                        await state.queue[-1].wait()
        finally:
            for state in states:
                state.close()
        for failure in errors:
            if failure is not None and not isinstance(failure, QuorateError):
                raise failure
        return [failure for failure in errors if isinstance(failure, QuorateError)]

    async def _erase_with_rows(self, owned: OwnedSlot, state: KeyState, name: bytes, retention: float) -> None:
        """Erase a run that has rows or an activation. Calls to the run wait meanwhile."""

        async def erase() -> None:
            await state.unbundle()
            limit = min(state.slot.storage.store.entries_max - 4, PAGE_ENTRIES)
            rows = await state.scan("item", b"", b"\xff", limit) if state.latest.generations else []
            if _record_of(state.latest).has_results:
                rows += await state.scan("result", b"", b"\xff", limit)
            await state.load()
            soon = self._clock.now() + SWEEP_SECONDS
            can_delete_rows = len(rows) < limit and not any(
                row.kind == "result" and (row.due or 0.0) < soon for row in rows
            )
            await self._erase(state, name, retention, rows if can_delete_rows else None).wait()

        await state.load()
        if self._is_due(state.latest, retention):
            await self._host.between_instances(owned, state.address.key, erase, time.monotonic() + BUSY_SECONDS)
        else:
            await self._erase(state, name, retention, None).wait()

    def _is_due(self, head: Head, retention: float) -> bool:
        record = _record_of(head)
        return record.ended is not None and not record.parents and record.ended + retention <= self._clock.now()

    def _erase(self, state: KeyState, name: bytes, retention: float, rows: list[Entry] | None) -> Batch:
        """Queue the erasure of a loaded key.

        ``rows`` are all its items and results. If it is None, sweeps delete the rows later.
        """
        head, now = state.latest, self._clock.now()
        record, changes = _record_of(head), Changes(Entry("reminder", name, None))
        changes.may_use_reserve = True
        if record.ended is None or record.parents:  # resumed since; it gets a new reminder when it ends again
            return state.submit(changes)
        if (erase_at := record.ended + retention) > now:  # the retention has been raised
            changes.add(Entry("reminder", erasure_name(erase_at), b"", erase_at))
            return state.submit(changes)
        marks = tuple([result.without_contents() for result in head.results if self._may_be_repeated(result, now)])
        generations = head.generations
        has_leftovers = head.incarnation or head.spilled_until or (generations and any(generations.values()))
        # A run's messages are never set aside, so its message counters can be dropped by the same rule as in
        # ``compact``.
        needs_counters = head.unsent or (head.sent and not state.slot.storage.formats.releases_receipts)
        if rows is None or has_leftovers or needs_counters:
            erasure = Changes(results=marks)
            erasure.erase(head)
            # the run has no other reminder, and a search for one would read the whole slot
            del erasure.entries["bundle", BUNDLE]
            erasure.fields.update(is_erasing=False, has_bundle=False)
            state.submit(erasure, merge=True)
        else:
            changes.fields.update(schema=0, value=(), journal=(), generations=None, results=marks, sent=0, series=0)
            for row in rows:
                if erased := Entry("item", row.name, None) if row.kind == "item" else erase_result(row, 1):
                    changes.add(erased)
        return state.submit(changes)

    def _may_be_repeated(self, result: Result, now: float) -> bool:
        return result.expires > now and result.number >= self._answered_below.get(result.caller, 0)


def _may_have_rows(head: Head) -> bool:
    return bool(head.generations or head.has_bundle or _record_of(head).has_results)


def _record_of(head: Head) -> _RecordFields:
    try:
        return _decode(head.value[0]) if head.value else _RecordFields()
    except msgspec.DecodeError:  # the key belongs to a component that once had this workflow's name
        return _RecordFields()
