"""One run in the state of its key. The caller makes the writes of each method a part of one transaction."""

from __future__ import annotations

import contextlib
import os
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import BaseIncomingMessage, Batch, Changes, TooLarge, pack_step
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import (
    END,
    INPUT,
    NEXT_OWNER,
    RUNNING,
    SCHEMA,
    TIMER,
    VERSION,
    Error,
    JournalEntry,
    Repair,
    RunRecord,
    erasure_name,
)
from quorate.app.limits.records import PREFIX, name_run
from quorate.app.model.clock import Clock
from quorate.app.model.context import current
from quorate.app.state.store import Entry as Row
from quorate.app.state.view import StateView
from quorate.app.workflows import short_journal
from quorate.app.workflows.journal import Parent
from quorate.app.workflows.output_log import OutputLog
from quorate.app.workflows.program import Program
from quorate.app.workflows.reading import JOURNAL, JournalReader, ReadingBudget, has_rows
from quorate.errors import Overloaded, QuorateError, Unsupported
from quorate.limits import VALUE_BYTES_MAX

__all__ = ["DEADLINE", "START", "StoredRun"]

START: Final = b"quorate.start"
DEADLINE: Final = b"quorate.deadline"
"""The reminders for ``after=`` and ``deadline=``."""
UNREAD_MAX: Final = 1000
PARENTS_MAX: Final = 10_000
OVERHEAD_BYTES: Final = 64 << 10
OTHER_ENTRIES: Final = 6
"""The other rows that a commit may hold besides attempts: a wait, its signal, two reminders and two index rows."""
REPAIRS_KEPT: Final = 20

_encode: Final = msgspec.msgpack.Encoder().encode


@final
class StoredRun:
    """The record of a run, its journal, its unread signals, and the parents that wait for its outcome.

    The methods that take ``changes`` do not wait. They need a key that :attr:`is_prepared`.
    """

    record: RunRecord
    """Set only if the run exists."""

    def __init__(self, state: StateView, program: Program, clock: Clock) -> None:
        self.state: Final = state
        self.outputs: Final = OutputLog(state) if program.outputs else None
        self.exists = False
        store = state.key.slot.storage.store
        largest = min(store.value_max, VALUE_BYTES_MAX)
        self.value_max: Final = max(largest - OVERHEAD_BYTES, largest // 2)
        """The size of the largest input, result or signal."""
        self.entries_max: Final = max(store.entries_max - OTHER_ENTRIES, 1)
        """How many entries of the journal fit into a commit."""
        self.last_entry: JournalEntry | None = None
        """The outcome of the run, if this instance has written it."""
        self._program = program
        self._clock = clock
        self._last_line = ""
        self._head_bytes_max = min(short_journal.BYTES_MAX, largest // 8)  # a user's store may take only small heads

    async def load(self) -> None:
        """Read the record. Raises Unsupported if a later version of Quorate has written it."""
        key = self.state.key
        while key.queue:  # it may be the erasure of the run
            with contextlib.suppress(QuorateError):
                await key.queue[-1].wait()
        if key.is_loaded and not key.latest.value:
            return
        record: RunRecord | None = await self.state.get(RunRecord, default=None)
        if record is not None and record.version > VERSION:
            raise Unsupported(f"a later version of Quorate has written {key.shown}: run that version on all workers")
        if record is not None:
            if self.outputs is not None:
                await self.outputs.load()
            self.record, self.exists = record, True

    @property
    def is_finalized(self) -> bool:
        """Whether entries may have a meaning that Quorate 0.3 does not know."""
        return self.state.key.slot.storage.formats.is_finalized

    @property
    def is_prepared(self) -> bool:
        """Whether a write need not wait for :meth:`prepare`."""
        key = self.state.key
        return key.is_loaded and not key.latest.has_bundle

    @property
    def is_durable(self) -> bool:
        """Whether all that this instance has written is durable."""
        state = self.state
        return not state.key.transaction and state.pending is None and state.refusal is None

    async def prepare(self) -> None:
        """Load the key again if a commit of a sweep or of the outbox has failed, and finish an earlier erasure."""
        while not self.is_prepared:
            await self.state.prepare()
            if self.state.key.latest.has_bundle:
                await self.state.key.unbundle()

    def check_size(self, data: bytes, role: str) -> None:
        """Raise LimitExceeded for a value that is too large."""
        if len(data) > self.value_max:
            raise TooLarge(
                f"{role} of {self.state.key.shown} has {len(data):,} bytes, and at most {self.value_max:,} fit: store "
                "the data elsewhere, and pass a reference to it"
            )

    # The record

    async def save(self, **fields: Any) -> None:
        """Change the record, and update the reminders to match."""
        await self.prepare()
        changes = self.state.edit()
        record = self._change(changes, fields)
        await self.state.save(changes)
        self.record = record

    def _add_record(self, changes: Changes, record: RunRecord) -> None:
        key, value = self.state.key, (msgspec.Raw(_encode(record)),)
        changes.fields["schema"], changes.fields["value"] = SCHEMA, value
        if key.slot.indexer is not None:  # so that the commit need not decode it
            key.slot.indexer.check(SCHEMA, value, key.shown, record)

    def _change(self, changes: Changes, fields: dict[str, Any]) -> RunRecord:
        if _leaves_result_row():
            fields["has_results"] = True
        old, new = self.record, msgspec.structs.replace(self.record, **fields)
        self._add_record(changes, new)
        if new.version == 1:
            if _needs_owner(new) != _needs_owner(old):
                changes.add(_reminder(RUNNING, self._clock.now() if _needs_owner(new) else None))
            if "timer" in fields and (new.timer is not None or old.timer is not None):
                changes.add(_reminder(TIMER, new.timer))
            return new
        due = NEXT_OWNER if _needs_owner(new) else new.timer
        if due != (NEXT_OWNER if _needs_owner(old) else old.timer) or (due and "timer" in fields):
            changes.add(_reminder(TIMER, due))
        if new.ended is not None and not new.parents and (old.ended is None or old.parents):
            erase_at = new.ended + self._program.retention
            changes.add(_reminder(erasure_name(erase_at), erase_at))
        return new

    # The journal

    async def reader(self, budget: ReadingBudget | None = None) -> JournalReader:
        """Return a reader of the journal, once the commits that are under way have ended."""
        key = self.state.key
        if key.queue:
            await key.queue[-1].wait()
        await key.load()
        return JournalReader(key.scan, key.committed, self.record, budget)

    async def entry(self, name: str) -> JournalEntry | None:
        """Return an entry of the journal."""
        await self.state.prepare_read()
        entry = short_journal.unpack(self.state.head().journal, self.record).get(name)
        return entry or await self.state.map(JOURNAL, JournalEntry).get(name)

    async def write(self, name: str, entry: JournalEntry) -> None:
        """Write an entry that has no outcome so far."""
        await self.prepare()
        changes = self.state.edit()
        self.add(changes, name, entry)
        await self.state.save(changes)

    async def write_all(self, entries: dict[str, JournalEntry]) -> None:
        """Write open entries outside of a transaction, in few commits."""
        left = list(entries.items())
        while left:
            await self.prepare()
            changes, size = self.state.edit(), 0
            while left and len(changes.entries) < self.entries_max and size < self.value_max // 2:
                size += left[-1][1].size
                self.add(changes, *left.pop())
            await self.state.save(changes)

    async def replace(self, name: str, entry: JournalEntry | None) -> None:
        """Replace or delete any entry, in a transaction."""
        await self.prepare()
        changes = self.state.edit()
        entries = short_journal.unpack(changes.fields.get("journal", self.state.key.latest.journal), self.record)
        if entries.pop(name, None) is not None:
            changes.fields["journal"] = tuple(short_journal.pack(*item, self.record) for item in entries.items())
            self._last_line = ""
        elif entry is None:
            self._add_row(changes, name, None)
        if entry is not None:
            self.add(changes, name, entry)

    def submit(self, changes: Changes) -> Batch:
        """Queue changes outside of a transaction."""
        return self.state._submit(changes)

    def add(self, changes: Changes, name: str, entry: JournalEntry, *, has_scalars: bool = False) -> None:
        """Add an entry to changes: to the head if it is final and there is room, and otherwise as a row.

        Once a journal has a row, all its entries but the last get one, because they may replace a row. An open
        transaction has the head to itself.
        """
        key = self.state.key
        head, transaction = key.latest, key.transaction
        has_no_rows = JOURNAL not in (head.generations or ()) and JOURNAL not in changes.generations
        if (
            (name == END or (has_no_rows and (entry.position or name == INPUT)))
            and self.record.version > 1
            and (transaction is None or transaction is changes)
            and len(entry.value) <= short_journal.ENTRY_BYTES_MAX
        ):
            items = changes.fields.get("journal", head.journal)
            short = pack_step(name, entry, self._last_line, has_scalars) if entry.attempts else None
            item = short_journal.pack(name, entry, self.record) if short is None else short
            if len(item) + (0 if name == END else sum(map(len, items))) <= self._head_bytes_max:
                changes.fields["journal"] = (*items, item)
                self._last_line = self._last_line if short is None else entry.line
                return
        self._add_row(changes, name, _encode(entry))

    def _add_row(self, changes: Changes, name: str, data: bytes | None) -> None:
        key = self.state.key
        generation = changes.generations.get(JOURNAL, key.latest.generation(JOURNAL))
        if JOURNAL not in (key.latest.generations or ()):
            changes.generations[JOURNAL] = generation
        if key.unused_maps:
            key.unused_maps.pop(JOURNAL, None)
        changes.add(Row("item", b"%b/%d/%b" % (JOURNAL.encode(), generation, name.encode()), data))

    # Beginning and end

    async def start(self, input: bytes, digest: bytes, shape: bytes, headers: dict[str, str] | None) -> JournalEntry:
        """Store a new run, and return the entry of its input."""
        now, is_finalized = self._clock.now(), self.is_finalized
        if not (is_finalized and self.is_prepared):
            await self.state.prepare("a workflow", format=3)
            await self.prepare()
        changes = self.state.edit()
        self.record = record = RunRecord(
            os.urandom(12).hex(), version=VERSION if is_finalized else 1, status="running", started=now, digest=digest,
            epoch=self.state.key.slot.epoch, headers=headers, known_patches=self._program.patches, shape=shape,
            has_results=_leaves_result_row(),
        )  # fmt: skip
        self._add_record(changes, record)
        changes.add(Row("reminder", TIMER, b"", NEXT_OWNER) if is_finalized else _reminder(RUNNING, now))
        self.add(changes, INPUT, entry := JournalEntry("input", INPUT, now, value=input))
        self.exists = True
        return entry

    async def restart(self, input: bytes) -> JournalEntry:
        """Begin a new incarnation, and return the entry of its input."""
        await self.prepare()
        if has_rows(self.state.key.latest, self.record):
            await self.state.map(JOURNAL, JournalEntry).clear()
        self.state.edit().fields["journal"], self._last_line = (), ""
        if self.outputs is not None:
            await self.outputs.restart()
        await self.save(
            incarnation=os.urandom(12).hex(), status="running", is_waiting=False, steps=0, passed=-1, patches=(),
            known_patches=self._program.patches, cancel="requested" if self.record.cancel == "requested" else "",
            timer=None, waits=(), reason="", line="", patch_marks={}, generation=0, repairs=(),
            has_ignored_cancel=self.record.has_ignored_cancel or self.record.cancel == "raised",
        )  # fmt: skip
        await self.write(INPUT, entry := JournalEntry("input", INPUT, self._clock.now(), value=input))
        return entry

    def can_end_with(self, size: int) -> bool:
        """Return whether the commit of the end has room for one more entry. ``size`` is that of both."""
        return self.entries_max > 3 and size < self.value_max // 4

    async def end(self, value: bytes, error: Error | None, **fields: Any) -> None:
        """Store the outcome, and send it to a parent. If more parents wait, the timer is due at once."""
        if self.record.limit or self.record.is_queued or self.record.deadline is not None:
            fields |= await self._leave()
        await self.prepare()
        outcome = self._create_outcome(value, error)
        if self.record.parents and len(value) + len(error.declared if error else b"") < self.value_max // 2:
            fields["parents"] = self.record.parents - await self._notify(1)
            await self.prepare()
        self._add_outcome(self.state.edit(), outcome, fields)

    def add_end(self, changes: Changes, value: bytes, error: Error | None, steps: int) -> None:
        """Add the outcome of a run to changes, unless it has a parent that waits, a limit or a deadline."""
        self._add_outcome(changes, self._create_outcome(value, error), {"steps": steps})

    def _create_outcome(self, value: bytes, error: Error | None) -> JournalEntry:
        now = self._clock.now()
        self.last_entry = JournalEntry("end", END, now, ended=now, value=value, error=error)
        return self.last_entry

    def _add_outcome(self, changes: Changes, outcome: JournalEntry, fields: dict[str, Any]) -> None:
        error, now, record = outcome.error, outcome.started, self.record
        is_canceled = error is not None and error.kind == "Canceled" and fields.get("cancel", record.cancel)
        ending = {
            "status": "completed" if error is None else "canceled" if is_canceled else "failed", "ended": now,
            "reason": "" if error is None else error.message[:500], "line": "", "waits": (), "is_waiting": False,
            "timer": now if fields.get("parents", record.parents) else self._timer_after(now),
        }  # fmt: skip
        self.record = self._change(changes, ending | fields)
        self.add(changes, END, outcome)

    def _timer_after(self, ended: float) -> float | None:
        """Return the timer of a run that has told its parents. ``retention.py`` erases those of later versions."""
        return ended + self._program.retention if self.record.version == 1 else None

    async def _leave(self) -> dict[str, Any]:
        """Return the place in the run's limit, and delete the reminders of its options."""
        if self.record.limit:
            await self.tell_limit("leave")
        for name, time in ((START, self.record.begins), (DEADLINE, self.record.deadline)):
            if time is not None:
                await self.state.set_reminder(name, None)
        return {"is_queued": False, "limit": "", "token": "", "queued_at": 0.0}

    async def tell_limit(self, method: str, *arguments: Any) -> None:
        """Send a message about this run to the keeper of its limit."""
        record, address = self.record, self.state.key.address
        data = _encode((name_run(address.component, record.token, address.key.decode()), *arguments))
        await self.state.send(
            StoredMessage(os.urandom(12).hex(), PREFIX + record.limit, b"", "", method, data, self._clock.now())
        )

    async def outcome(self) -> JournalEntry:
        """Return the last entry of a run that has ended."""
        outcome = self.last_entry or await self.entry(END)
        assert outcome is not None, "it is stored together with the end"
        return outcome

    async def clean_up(self) -> None:
        """Send the outcome to further parents, or erase the run. A parent may be sent it twice, which does no harm."""
        assert self.record.ended is not None, "the run has ended"
        now, erase_at = self._clock.now(), self._timer_after(self.record.ended)
        if self.record.parents:
            await self.save(**{"timer": now} if await self._notify(100) else {"parents": 0, "timer": erase_at})
        elif erase_at is not None and now < erase_at:  # the retention has been raised
            await self.save(timer=erase_at)
        elif erase_at is not None:
            await self.state.erase()

    # Repairs

    def note_repair(self, from_step: int | None, position: int) -> tuple[Repair, ...]:
        """Return the ``repairs`` of the record with a new one."""
        repair = Repair(self._clock.now(), self.record.status, from_step, position)
        return (*self.record.repairs[1 - REPAIRS_KEPT :], repair)

    async def begin_repair(self, from_step: int | None, position: int) -> None:
        """Let a stuck or failed run go on once its driver has changed the journal. Its retention stops."""
        if self.record.ended is not None:
            await self.replace(END, None)
            self.last_entry = None
        marks = self.record.patch_marks
        if from_step is None:  # without the failure, the code does not reach the patches in its handlers
            marks = {name: mark for name, mark in marks.items() if mark.position < position}
        await self.save(
            repairs=self.note_repair(from_step, position), is_repairing=True, generation=self.record.generation + 1,
            status="running", ended=None, timer=None, reason="", line="", patch_marks=marks,
        )  # fmt: skip

    async def end_repair(self, steps: int) -> None:
        """Forget the patches behind the outcomes that the last repair has forgotten."""
        record, repair = self.record, self.record.repairs[-1]
        marks, seen = record.patch_marks, repair.position - 1
        if repair.from_step is not None:
            marks = {name: mark for name, mark in marks.items() if mark.position < seen}
        await self.save(
            is_repairing=False, steps=steps, passed=min(record.passed, seen - 1), patch_marks=marks,
            patches=tuple(name for name in record.patches if name in marks or name not in record.patch_marks),
            known_patches=record.known_patches if repair.from_step is None else self._program.patches,
        )  # fmt: skip

    # Parents

    async def add_parent(self, parent: Parent) -> None:
        """Send the outcome to a parent, now or at the end."""
        if self.record.ended is not None:
            await self._send(parent)
        elif self.record.parents >= PARENTS_MAX:
            raise Overloaded(f"{PARENTS_MAX:,} runs wait for {self.state.key.shown} already: try again after its end")
        else:
            await self.state.map("parents", Parent).put(f"{self.record.parents:05}", parent)
            await self.save(parents=self.record.parents + 1)

    async def _notify(self, limit: int) -> int:
        parents = self.state.map("parents", Parent)
        rows = [row async for row in parents.items(limit=limit)]
        for name, parent in rows:
            await self._send(parent)
            await parents.delete(name)
        return len(rows)

    async def _send(self, parent: Parent) -> None:
        arguments = msgspec.msgpack.encode((parent.incarnation, parent.step, await self.outcome()))
        id, now = os.urandom(12).hex(), self._clock.now()
        await self.state.send(
            StoredMessage(id, parent.workflow, parent.key, "", "child_ended", arguments, now, self.record.headers)
        )

    # Signals

    async def add_signal(self, name: str, value: bytes) -> dict[str, tuple[int, int]]:
        """Store a signal, and return the new ``signals`` of the record. Raises Overloaded."""
        signals = self.record.signals
        first, end = signals.get(name, (0, 0))
        if end - first >= UNREAD_MAX:  # per name, so that other signals cannot crowd out the awaited one
            raise Overloaded(
                f"{self.state.key.shown} has {UNREAD_MAX:,} unread signals {name}: try again when it has read some"
            )
        await self.state.map("signals", JournalEntry).put(
            f"{name}/{end}", JournalEntry("signal", name, self._clock.now(), value=value)
        )
        return {**signals, name: (first, end + 1)}

    async def unread_signal(self, outcome: JournalEntry) -> None:
        """Put the signal that a wait has consumed in front of the unread ones."""
        name = outcome.name.partition(" ")[2]
        first, end = self.record.signals.get(name, (0, 0))
        signal = JournalEntry("signal", name, outcome.ended or outcome.started, value=outcome.value)
        await self.state.map("signals", JournalEntry).put(f"{name}/{first - 1}", signal)
        await self.save(signals={**self.record.signals, name: (first - 1, end)})

    async def next_signal(self, name: str) -> JournalEntry | None:
        """Return the oldest unread signal of a name."""
        if name not in self.record.signals:
            return None
        return await self.state.map("signals", JournalEntry).get(f"{name}/{self.record.signals[name][0]}")

    async def remove_signal(self, name: str) -> dict[str, tuple[int, int]]:
        """Delete the oldest unread signal of a name, and return the new ``signals`` of the record."""
        signals = dict(self.record.signals)
        first, end = signals.pop(name)
        await self.state.map("signals", JournalEntry).delete(f"{name}/{first}")
        return signals if first + 1 == end else {**signals, name: (first + 1, end)}


def _reminder(name: bytes, due: float | None) -> Row:
    return Row("reminder", name, None if due is None else b"", due)


def _leaves_result_row() -> bool:
    """Return whether the running call keeps its result in a row, as one with an ``idempotency_key`` does."""
    context = current.get()
    if context is None or context.call_id is None:
        return False
    return not (context.call_id.number or isinstance(context, BaseIncomingMessage))


def _needs_owner(record: RunRecord) -> bool:
    return not record.is_waiting and record.ended is None
