"""One run in the state of its key. The caller makes the writes of each method a part of one transaction."""

from __future__ import annotations

import os
from collections.abc import Awaitable
from typing import Any, Final, final

import msgspec

from quorate.app.core._core import TooLarge
from quorate.app.core.records.messages import StoredMessage
from quorate.app.model.clock import Clock
from quorate.app.state.runs import RUNNING
from quorate.app.state.store import Entry as Row
from quorate.app.state.view import StateView
from quorate.app.workflows.journal import END, INPUT, VERSION, Error, JournalEntry, Parent, Repair, RunRecord
from quorate.app.workflows.output_log import OutputLog
from quorate.app.workflows.program import Program
from quorate.errors import Overloaded
from quorate.limits import VALUE_BYTES_MAX

__all__ = ["TIMER", "StoredRun"]

TIMER: Final = b"quorate.timer"
"""The reminder for the next sleep, timeout or retry. After the run has ended, it schedules the erasure."""
UNREAD_MAX: Final = 1000
PARENTS_MAX: Final = 10_000
OVERHEAD_BYTES: Final = 64 << 10
OTHER_ENTRIES: Final = 6
"""The other rows that a commit may hold besides attempts: a wait, its signal, two reminders and two index rows."""
REPAIRS_KEPT: Final = 20

_encode: Final = msgspec.msgpack.Encoder().encode


@final
class StoredRun:
    """The record of a run, its ``journal``, its unread signals, and the parents that wait for its outcome."""

    record: RunRecord
    """Set only if the run exists."""

    def __init__(self, state: StateView, program: Program, clock: Clock) -> None:
        self.state: Final = state
        self.journal: Final = state.map("journal", JournalEntry)
        self.outputs: Final = OutputLog(state) if program.outputs else None
        self.exists = False
        largest = min(state.key.slot.storage.store.value_max, VALUE_BYTES_MAX)
        self.value_max: Final = max(largest - OVERHEAD_BYTES, largest // 2)
        """The size of the largest input, result or signal."""
        self.entries_max: Final = max(state.key.slot.storage.store.entries_max - OTHER_ENTRIES, 1)
        """How many entries of the journal fit into a commit."""
        self._program = program
        self._clock = clock
        self._outcome: JournalEntry | None = None

    async def load(self) -> None:
        """Read the record."""
        record: RunRecord | None = await self.state.get(RunRecord, default=None)
        if record is not None:
            if self.outputs is not None:
                await self.outputs.load()
            self.record, self.exists = record, True

    @property
    def is_finalized(self) -> bool:
        """Whether entries may have a meaning that Quorate 0.3 does not know."""
        return self.state.key.slot.storage.formats.is_finalized

    def check_size(self, data: bytes, role: str) -> None:
        """Raise LimitExceeded for a value that is too large."""
        if len(data) > self.value_max:
            raise TooLarge(
                f"{role} of {self.state.key.shown} has {len(data):,} bytes, and at most {self.value_max:,} fit: store "
                "the data elsewhere, and pass a reference to it"
            )

    async def save(self, **fields: Any) -> None:
        """Change the record, and update the reminders to match."""
        old, new = self.record, msgspec.structs.replace(self.record, **fields)
        await self.state.put(new)
        if _needs_owner(new) != _needs_owner(old):
            await self.state.set_reminder(RUNNING, self._clock.now() if _needs_owner(new) else None)
        if "timer" in fields and (new.timer is not None or old.timer is not None):
            await self.state.set_reminder(TIMER, new.timer)
        self.record = new

    def write(self, name: str, entry: JournalEntry) -> Awaitable[None]:
        """Write an entry of a journal that has its input. This is ``journal.put`` without the checks of a value."""
        state = self.state
        if not state.key.is_loaded:  # a commit of a sweep or of the outbox has failed
            return self.journal.put(name, entry)
        state.attempted_writes += state.transaction() is not None
        changes = state.edit()
        changes.add(self._row(name, entry))
        return state.save(changes)

    def _row(self, name: str, entry: JournalEntry) -> Row:
        return Row(
            "item", b"journal/%d/%b" % (self.state.key.latest.generation("journal"), name.encode()), _encode(entry)
        )

    async def write_all(self, entries: dict[str, JournalEntry]) -> None:
        """Write open entries outside of a transaction, in few commits."""
        left = list(entries.items())
        while left:
            await self.state.prepare()
            changes, size = self.state.edit(), 0
            while left and len(changes.entries) < self.entries_max and size < self.value_max // 2:
                size += left[-1][1].size
                changes.add(self._row(*left.pop()))
            await self.state.save(changes)

    # Beginning and end

    async def start(self, input: bytes, digest: bytes, shape: bytes, headers: dict[str, str] | None) -> JournalEntry:
        """Store a new run, and return the entry of its input."""
        now, patches = self._clock.now(), self._program.patches
        await self.state.prepare("a workflow", format=3)
        record = RunRecord(
            os.urandom(12).hex(), version=VERSION, status="running", started=now, digest=digest,
            epoch=self.state.key.slot.epoch, headers=headers, known_patches=patches, shape=shape,
        )  # fmt: skip
        await self.state.put(record)
        await self.state.set_reminder(RUNNING, now)
        entry = await self._put_input(input)
        self.record, self.exists = record, True
        return entry

    async def restart(self, input: bytes) -> JournalEntry:
        """Begin a new incarnation, and return the entry of its input."""
        await self.journal.clear()
        if self.outputs is not None:
            await self.outputs.restart()
        await self.save(
            incarnation=os.urandom(12).hex(), status="running", is_waiting=False, steps=0, passed=-1, patches=(),
            known_patches=self._program.patches, cancel="requested" if self.record.cancel == "requested" else "",
            timer=None, waits=(), reason="", line="", patch_marks={}, generation=0, repairs=(),
            has_ignored_cancel=self.record.has_ignored_cancel or self.record.cancel == "raised",
        )  # fmt: skip
        return await self._put_input(input)

    async def _put_input(self, input: bytes) -> JournalEntry:
        entry = JournalEntry("input", INPUT, self._clock.now(), value=input)
        await self.journal.put(INPUT, entry)
        return entry

    def can_end_with(self, size: int) -> bool:
        """Return whether the commit of the end has room for one more entry. ``size`` is that of both."""
        return self.entries_max > 3 and size < self.value_max // 4

    async def end(self, value: bytes, error: Error | None, **fields: Any) -> None:
        """Store the outcome, and send it to a parent. If more parents wait, the timer is due at once."""
        now = self._clock.now()
        self._outcome = JournalEntry("end", END, now, ended=now, value=value, error=error)
        await self.write(END, self._outcome)
        parents = self.record.parents
        if parents and len(value) + len(error.declared if error else b"") < self.value_max // 2:
            parents -= await self._notify(1)
        is_canceled = error is not None and error.kind == "Canceled" and fields.get("cancel", self.record.cancel)
        fields = {"reason": "" if error is None else error.message[:500], "line": "", **fields}
        await self.save(
            status="completed" if error is None else "canceled" if is_canceled else "failed", ended=now, waits=(),
            is_waiting=False, parents=parents, timer=now if parents else now + self._program.retention, **fields,
        )  # fmt: skip

    async def outcome(self) -> JournalEntry:
        """Return the last entry of a run that has ended."""
        outcome = self._outcome or await self.journal.get(END)
        assert outcome is not None, "it is stored together with the end"
        return outcome

    async def clean_up(self) -> None:
        """Send the outcome to further parents, or erase the run. A parent may be sent it twice, which does no harm."""
        assert self.record.ended is not None, "the run has ended"
        now, erase_at = self._clock.now(), self.record.ended + self._program.retention
        if self.record.parents:
            await self.save(**{"timer": now} if await self._notify(100) else {"parents": 0, "timer": erase_at})
        elif now < erase_at:  # the retention has been raised
            await self.save(timer=erase_at)
        else:
            await self.state.erase()

    # Repairs

    def note_repair(self, from_step: int | None, position: int) -> tuple[Repair, ...]:
        """Return the ``repairs`` of the record with a new one."""
        repair = Repair(self._clock.now(), self.record.status, from_step, position)
        return (*self.record.repairs[1 - REPAIRS_KEPT :], repair)

    async def begin_repair(self, from_step: int | None, position: int) -> None:
        """Let a stuck or failed run go on once its driver has changed the journal. Its retention stops."""
        if self.record.ended is not None:
            await self.journal.delete(END)
            self._outcome = None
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


def _needs_owner(record: RunRecord) -> bool:
    return not record.is_waiting and record.ended is None
