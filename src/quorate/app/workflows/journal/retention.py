"""Erases the runs whose retention has passed: for each slot, oldest first, in batches, and without activating them.

A run that has only its main row (the head), or a few more rows, is deleted by one commit. A larger run is erased like a
component's key: the commit hides its rows, and background tasks (*sweeps*) delete them later.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Hashable
from typing import Final, Protocol, final

from quorate.app.cleanup.erasure import erase_result
from quorate.app.core._core import Batch, Changes
from quorate.app.core.records.call_id import CallId, CallOrigin
from quorate.app.core.records.head import Head, Result
from quorate.app.core.records.rows import BUNDLE
from quorate.app.core.records.runs import erasure_name, is_erasure
from quorate.app.delivery.fair_queue import QueuePolicy
from quorate.app.delivery.row_starts import RowSources
from quorate.app.delivery.work import Done, QueueId, Verdict, WorkItem, WorkKind
from quorate.app.runtime.host import Host
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.state.key import PAGE_ENTRIES, KeyState
from quorate.app.state.origins import may_repeat, next_look
from quorate.app.state.runs import ENDED_RUNS, RunFields, record_of
from quorate.app.state.store import Address, Due, Entry
from quorate.app.transport.waiting import gather_all
from quorate.errors import Moved, QuorateError

__all__ = ["Retention", "may_have_rows", "retentions_of"]

ERASURE_POLICY: Final = QueuePolicy(8, 1)
"""The concurrency limits of the queue of erasures. One item in that queue erases the due runs of one slot."""
RUNS_PER_BATCH: Final = 128
ERASURE_DELAY_FRACTION: Final = 0.2
ERASURE_DELAY_SECONDS_MIN: Final = 1.0
ERASURE_DELAY_SECONDS_MAX: Final = 30.0
"""To erase a slot's runs in batches, an erasure may be delayed by ``ERASURE_DELAY_FRACTION`` of the retention, within
these bounds, and never by more than the retention itself. Keep the maximum well below one minute, because the health
report lists an erasure that is a minute late as overdue."""
BUSY_RUN_SECONDS: Final = 5.0
"""How long an erasure waits for a run that is busy."""
EXPIRY_MARGIN_SECONDS: Final = 60.0
"""If a run has a stored call result that expires within this time, the background task that deletes expired results may
be changing that row. The erasure then deletes none of the run's rows itself, and leaves them to background tasks."""
ROW_PAUSES_SECONDS: Final = (0.005, 0.02, 0.1, 0.5)
"""The pauses between checks while an erasure waits for the deletion of the row that started the run."""
ROW_RETRY_SECONDS: Final = 5.0
ROW_RETRY_SECONDS_MAX: Final = 3600.0
"""The shortest and the longest delay before an erasure is retried because the row that started the run still exists.
Within these bounds, the delay is the time by which the erasure is overdue."""
CALLERS_MAX: Final = 10_000
"""How many callers :meth:`Retention.note_start` remembers. At this number, it forgets them all."""


class RetentionOptions(Protocol):
    """The attributes of :class:`Program` that say when its runs are erased."""

    failed_retention: float
    min_retention: float | None

    @property
    def retention(self) -> float: ...
    def retention_of(self, record: RunFields) -> float: ...


@final
class Retention(WorkKind):
    """The background work that erases a worker's ended runs. The runs of one slot form one work item."""

    entry_kinds = (ENDED_RUNS,)

    def __init__(self, host: Host) -> None:
        self._host = host
        self._clock = host.storage.clock
        self.sources: Final[RowSources] = host.inbox.sources
        self._answered_below: dict[str, int] = {}
        """For each recent caller, the call number below which all its calls have been answered or abandoned."""

    def note_start(self, call_id: CallId) -> bool:
        """Note which calls of its caller a start reports as answered, and return whether it is one of them itself.

        The caller does not repeat those calls, so a run is erased without their remnants. A start that is one of them
        is a delayed copy, and must not create the run again.
        """
        answered_below = self._answered_below.get(call_id.caller, 0)
        # A caller name with "/" is generated for a call nested in another call. It rarely recurs, so do not store it.
        if call_id.lowest > answered_below and "/" not in call_id.caller:
            if len(self._answered_below) >= CALLERS_MAX:
                self._answered_below.clear()
            self._answered_below[call_id.caller] = call_id.lowest
        return call_id.number < answered_below

    def label(self, name: bytes, receiver: Hashable) -> str:
        """See :class:`WorkKind`."""
        return "erasing the ended runs of its slot"

    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """See :class:`WorkKind`."""
        return ERASURE_POLICY, item.owned.slot_id[0], item.owned.slot_id

    async def attempt(self, item: WorkItem) -> Verdict:
        """Erase all runs of a slot that are due. A failure to erase one run does not stop the others."""
        owned, now, next_due = item.owned, self._clock.now(), math.inf
        options = retentions_of(owned)
        store, batch, errors = owned.state.storage.store, list[Due](), list[QuorateError]()
        spared: list[Due] = []
        await owned.state.take()
        async for row in store.due_erasures(owned.slot_id, now):
            if row.due > now:
                next_due = min(next_due, row.due)
            elif row.kind == "reminder" and is_erasure(row.name):
                batch.append(row)
            if len(batch) == RUNS_PER_BATCH:
                errors, batch = (errors + await self._erase_all(owned, batch, options, spared))[:1], []
        if errors := errors + await self._erase_all(owned, batch, options, spared):
            raise errors[0]
        if spared:
            overdue = now - max(row.due for row in spared)
            next_due = min(next_due, now + min(max(overdue, ROW_RETRY_SECONDS), ROW_RETRY_SECONDS_MAX))
        retention = min(options.retention, options.failed_retention)
        delay = min(retention * ERASURE_DELAY_FRACTION, ERASURE_DELAY_SECONDS_MAX)
        delay = 0.0 if self._clock.is_manual else max(delay, min(retention, ERASURE_DELAY_SECONDS_MIN))
        return Done(due=None if next_due == math.inf else max(next_due, now + delay))

    async def find_deleted_source_rows(self, workflow: str, states: list[KeyState]) -> set[bytes]:
        """Return the runs' source rows (``RunRecord.row``) that are gone for good; see ``delivery/row_starts.py``."""
        rows = {state.address.key: row for state in states if state.is_loaded and (row := record_of(state.latest).row)}
        remaining = await self.sources.find_unerasable_runs(workflow, rows)
        for seconds in ROW_PAUSES_SECONDS:
            if remaining:
                await asyncio.sleep(seconds)
                remaining = await self.sources.find_unerasable_runs(
                    workflow, {key: rows[key] for key in sorted(remaining)}
                )
        return {row for key, row in rows.items() if key not in remaining}

    async def find_done_origins(self, states: list[KeyState]) -> set[CallOrigin]:
        """Return the steps that have started these runs, and cannot start them again; see ``state/origins.py``."""
        origins = list({origin: None for state in states if (origin := record_of(state.latest).origin) is not None})
        answers = await gather_all([may_repeat(self._host.storage, origin) for origin in origins]) if origins else ()
        return {origin for origin, is_open in zip(origins, answers, strict=True) if not is_open}

    def _postpone(self, state: KeyState, ended: float, name: bytes) -> Batch:
        """Replace the reminder ``name`` with a later one, because a step may start this run again."""
        due = next_look(ended, self._clock.now())
        changes = Changes(Entry("reminder", name, None), Entry("reminder", erasure_name(due), b"", due))
        changes.may_use_reserve = True
        return state.submit(changes)

    async def _erase_all(
        self, owned: OwnedSlot, rows: list[Due], options: RetentionOptions, spared: list[Due]
    ) -> list[QuorateError]:
        """Erase runs. A run whose incoming row still exists is added to ``spared`` instead."""
        if owned.closing:
            raise Moved(f"the slot of {owned.definition.name} is moving")
        states = [owned.open(row.key) for row in rows]
        try:
            loads = [state.load() for state in states if not state.prefetch()]
            await asyncio.gather(*loads, return_exceptions=True)
            for state in states:  # finish loading, because only a run's record names its source row
                if not state.is_loaded:
                    with contextlib.suppress(QuorateError):  # the loop below reports an error that lasts
                        await state.load()
            errors, slow_erasures = list[BaseException | None](), []
            note_outcome = errors.append
            try:
                gone_rows = await self.find_deleted_source_rows(owned.definition.name, states)
                done_origins = await self.find_done_origins(states)
            except QuorateError as error:
                errors.append(error)
                gone_rows, done_origins = set(), set()
            for state, row in zip(states, rows, strict=True):
                try:
                    if not state.is_loaded:
                        await state.load()
                    record = record_of(state.latest)
                    if record.row and record.row not in gone_rows:
                        spared.append(row)
                    elif record.origin is not None and record.origin not in done_origins and record.ended is not None:
                        self._postpone(state, record.ended, row.name).callbacks.append(note_outcome)
                    elif row.key in owned.activations or may_have_rows(state.latest, record):
                        slow_erasures.append(
                            functools.partial(self._erase_with_rows, owned, state, row.name, record.row)
                        )
                    else:
                        self._erase(state, record, row.name, options, []).callbacks.append(note_outcome)
                except QuorateError as error:
                    errors.append(error)
            errors += await asyncio.gather(*(erase() for erase in slow_erasures), return_exceptions=True)
            # Most erasures share one transaction. So wait for the last erasure first: by then the others are usually
            # complete, which saves creating a future for each.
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

    async def _erase_with_rows(self, owned: OwnedSlot, state: KeyState, name: bytes, gone_row: bytes) -> None:
        """Erase a run that has rows besides its head, or that is in memory. Calls to the run wait meanwhile."""
        options = retentions_of(owned)

        async def erase() -> None:
            rows = await self.read_rows(state, other_entries=1)
            # The run may have been erased meanwhile, and a new run started with its id. Leave the new run alone: its
            # end schedules the slot again.
            if (record := record_of(state.latest)).row in (b"", gone_row):
                await self._erase(state, record, name, options, rows).wait()

        await state.load()
        if self._is_due(state.latest, options):
            await self._host.between_instances(owned, state.address.key, erase, time.monotonic() + BUSY_RUN_SECONDS)
        else:
            await self._erase(state, record_of(state.latest), name, options, None).wait()

    async def read_rows(self, state: KeyState, *, other_entries: int) -> list[Entry] | None:
        """Return a run's map items and call results, or None if one commit cannot delete them. The key stays loaded."""
        await state.unbundle()
        limit = min(state.slot.storage.store.entries_max - 3 - other_entries, PAGE_ENTRIES)
        rows = await state.scan("item", b"", b"\xff", limit) if state.latest.generations else []
        if record_of(state.latest).has_results:
            rows += await state.scan("result", b"", b"\xff", limit)
        await state.load()
        safe_expiry = self._clock.now() + EXPIRY_MARGIN_SECONDS
        may_expire = any(row.kind == "result" and (row.due or 0.0) < safe_expiry for row in rows)
        return rows if len(rows) < limit and not may_expire else None

    def _is_due(self, head: Head, options: RetentionOptions) -> bool:
        record = record_of(head)
        retention = options.retention_of(record)
        return record.ended is not None and not record.parents and record.ended + retention <= self._clock.now()

    def _erase(
        self, state: KeyState, record: RunFields, name: bytes, options: RetentionOptions, rows: list[Entry] | None
    ) -> Batch:
        """Queue the erasure of a loaded key if it is due. ``name`` is the name of the key's erasure reminder."""
        changes = Changes(Entry("reminder", name, None))
        changes.may_use_reserve = True
        # The run was resumed after this reminder was set, or it still has to send its outcome to a parent. Keep the
        # run, and delete only the reminder. The run sets a new one when it has ended and notified its parents.
        if record.ended is None or record.parents:
            return state.submit(changes)
        erase_at = record.ended + options.retention_of(record)
        if erase_at > self._clock.now():  # the workflow's retention is now longer
            changes.add(Entry("reminder", erasure_name(erase_at), b"", erase_at))
            return state.submit(changes)
        return self.submit_erasure(state, changes, rows)

    def submit_erasure(self, state: KeyState, changes: Changes, rows: list[Entry] | None) -> Batch:
        """Queue the erasure of a loaded key, together with the ``changes`` that delete its reminders.

        ``rows`` are all map items and call results of the key, which this commit deletes. If ``rows`` is None,
        background sweeps delete them later.
        """
        head, now = state.latest, self._clock.now()
        changes.may_use_reserve = True
        # A remnant is a call's result without its contents. It keeps a duplicate of that call from running again.
        remnants = tuple(
            [result.without_contents() for result in head.results if self._call_may_be_repeated(result, now)]
        )
        clear_counts = head.generations  # how often each of the key's maps has been cleared
        has_leftovers = head.incarnation or head.spilled_until or (clear_counts and any(clear_counts.values()))
        # Keep the counters that number the key's messages if a message is still unsent. Unlike compact() in
        # cleanup/compaction.py, this need not look for failed messages, because a run never stores any.
        if rows is None or has_leftovers or head.unsent:
            erasure = Changes(results=remnants)
            erasure.erase(head)
            # Changes.erase() has added a "bundle" row, which starts a search for the key's other reminders to delete
            # them. Remove it: an ended run has no other reminders, and the search would read the whole slot.
            del erasure.entries["bundle", BUNDLE]
            erasure.fields.update(is_erasing=False, has_bundle=False)
            state.submit(erasure, merge=True)
        else:
            changes.fields.update(schema=0, value=(), journal=(), generations=None, results=remnants, sent=0, series=0)
            for row in rows:
                if erasing_write := Entry("item", row.name, None) if row.kind == "item" else erase_result(row, 1):
                    changes.add(erasing_write)
        return state.submit(changes)

    def _call_may_be_repeated(self, result: Result, now: float) -> bool:
        """Return whether a duplicate of the call that produced ``result`` may still arrive."""
        return result.expires > now and result.number >= self._answered_below.get(result.caller, 0)


def retentions_of(owned: OwnedSlot) -> RetentionOptions:
    """Return the retention options of a slot's workflow."""
    options: RetentionOptions = owned.definition.cls.__quorate_program__  # type: ignore[attr-defined]
    return options


def may_have_rows(head: Head, record: RunFields) -> bool:
    """Return whether a run may have stored rows besides its head."""
    return bool(head.generations or head.has_bundle or record.has_results)
