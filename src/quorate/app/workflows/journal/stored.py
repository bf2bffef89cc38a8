"""One run in the state of its key. The caller makes the writes of each method a part of one transaction."""

from __future__ import annotations

import contextlib
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import BaseStoredRun, Changes, TooLarge, pack_entry
from quorate.app.core.entropy import random_id
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import (
    END,
    INPUT,
    JOURNAL,
    VERSION,
    Error,
    JournalEntry,
    Repair,
    RunRecord,
)
from quorate.app.limits.records import PREFIX, name_run
from quorate.app.model.clock import Clock
from quorate.app.state.store import Entry as Row
from quorate.app.state.view import StateView
from quorate.app.workflows.journal import earlier, short_journal
from quorate.app.workflows.journal.output_log import OutputLog
from quorate.app.workflows.journal.reading import JournalReader, ReadingBudget, has_rows
from quorate.app.workflows.journal.records import Parent, next_incarnation
from quorate.app.workflows.replay.program import Program
from quorate.errors import Overloaded, QuorateError, Unsupported

__all__ = ["DEADLINE", "START", "StoredRun"]

START: Final = b"quorate.start"
DEADLINE: Final = b"quorate.deadline"
"""The reminders for ``after=`` and ``deadline=``."""
UNREAD_MAX: Final = 1000
PARENTS_MAX: Final = 10_000
REPAIRS_KEPT: Final = 20

_encode: Final = msgspec.msgpack.Encoder().encode


@final
class StoredRun(BaseStoredRun):
    """The record of a run, its journal, its unread signals, and the parents that wait for its outcome.

    ``core/runs/stored.pxi`` adds its start, its outcomes and its end to a commit.
    """

    __slots__ = ()

    state: StateView
    outputs: OutputLog | None
    _program: Program
    _clock: Clock

    def _create_outputs(self) -> OutputLog:
        return OutputLog(self.state)

    async def load(self) -> None:
        """Read the record. Raises Unsupported if a later version of Quorate has written it."""
        key = self.state.key
        while key.queue:  # it may be the erasure of the run
            with contextlib.suppress(QuorateError):
                await key.queue[-1].wait()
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

    async def prepare(self) -> None:
        """Load the key again if a commit of a sweep or of the outbox has failed, and finish an earlier erasure."""
        while not self.is_prepared():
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

    # The journal

    async def reader(self, budget: ReadingBudget | None = None) -> JournalReader:
        """Return a reader of the journal, once the commits that are under way have ended."""
        key = self.state.key
        if key.queue:
            await key.queue[-1].wait()
        await key.load()
        return JournalReader(key.scan, key.scan_page, key.committed, self.record, budget)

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
            changes.fields["journal"] = tuple(pack_entry(*item, self.record) for item in entries.items())
            self._last_line = ""
        elif entry is None:
            self._add_row(changes, name, None)
        if entry is not None:
            self.add(changes, name, entry)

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
        is_finalized = self.is_finalized
        if not (is_finalized and self.is_prepared()):
            await self.state.prepare("a workflow", format=3)
            await self.prepare()
        return self.add_start(input, digest, shape, headers, is_finalized)

    async def restart(self, input: bytes) -> JournalEntry:
        """Begin a new incarnation, and return the entry of its input."""
        await self.prepare()
        count = self.record.earlier
        if has_rows(self.state.key.latest, self.record):
            if self.state.key.slot.storage.formats.has_newest_forms:
                outcomes = await earlier.find_outcomes(self.state, self.entries_max - 4, self.value_max - len(input))
                count = await earlier.add_earlier(self.state, count, outcomes)
            await self.state.map(JOURNAL, JournalEntry).clear()
        self.state.edit().fields["journal"], self._last_line = (), ""
        if self.outputs is not None:
            await self.outputs.restart()
        await self.save(
            incarnation=next_incarnation(self.record.incarnation), earlier=count,
            status="running", is_waiting=False, steps=0, passed=-1, patches=(),
            known_patches=self._program.patches, cancel="requested" if self.record.cancel == "requested" else "",
            timer=None, waits=(), reason="", line="", patch_marks={}, generation=0, repairs=(),
            has_ignored_cancel=self.record.has_ignored_cancel or self.record.cancel == "raised",
            waits_for_clean_up=self.state.key.slot.storage.formats.has_newest_forms,
        )  # fmt: skip
        await self.write(INPUT, entry := JournalEntry("input", INPUT, self._clock.now(), value=input))
        return entry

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
            StoredMessage(random_id(12), PREFIX + record.limit, b"", "", method, data, self._clock.now())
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
            await self.send_outcome(parent, await self.outcome())
        elif self.record.parents >= PARENTS_MAX:
            raise Overloaded(f"{PARENTS_MAX:,} runs wait for {self.state.key.shown} already: try again after its end")
        else:
            await self.state.map("parents", Parent).put(f"{self.record.parents:05}", parent)
            await self.save(parents=self.record.parents + 1)

    async def _notify(self, limit: int) -> int:
        parents = self.state.map("parents", Parent)
        rows = [row async for row in parents.items(limit=limit)]
        for name, parent in rows:
            await self.send_outcome(parent, await self.outcome())
            await parents.delete(name)
        return len(rows)

    async def send_outcome(self, parent: Parent, outcome: JournalEntry) -> None:
        """Send an outcome to a parent. The key need not have a run."""
        arguments = msgspec.msgpack.encode((parent.incarnation, parent.step, outcome))
        id, now, headers = random_id(12), self._clock.now(), self.record.headers if self.exists else None
        await self.state.send(
            StoredMessage(id, parent.workflow, parent.key, "", "child_ended", arguments, now, headers)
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
