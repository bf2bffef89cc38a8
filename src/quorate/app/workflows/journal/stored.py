"""Stores a run in the state of its key: reads the rows that the state machine asks for, and writes its commits."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from quorate.app.core._core import BaseStoredRun, Batch, Changes, new_message_id, pack_entry
from quorate.app.core.records.messages import StoredMessage
from quorate.app.core.records.runs import END, JOURNAL, VERSION, JournalEntry, RunRecord
from quorate.app.model.clock import Clock
from quorate.app.state import short_journal
from quorate.app.state.store import Entry
from quorate.app.state.view import StateView
from quorate.app.workflows.journal.commit import PARENTS, SIGNALS, ReadRows, RunCommit, WantedRows
from quorate.app.workflows.journal.earlier import find_outcomes
from quorate.app.workflows.journal.output_log import OutputLog
from quorate.app.workflows.journal.reading import JournalReader, ReadingBudget, has_journal_rows
from quorate.app.workflows.journal.records import CHILD, Parent
from quorate.errors import QuorateError, Unsupported

__all__ = ["StoredRun"]

_encode: Final = msgspec.msgpack.Encoder().encode


class StoredRun(BaseStoredRun):
    """The record of a run, its journal, its unread signals, and the parents that wait for its outcome."""

    __slots__ = ("last_entry", "outputs")

    if TYPE_CHECKING:
        state: StateView
        _clock: Clock

    def __init__(
        self, state: StateView, retention: Callable[[RunRecord], float], has_outputs: bool, clock: Clock
    ) -> None:
        BaseStoredRun.__init__(self, state, retention, clock)
        self.outputs: Final = OutputLog(state) if has_outputs else None
        self.last_entry: JournalEntry | None = None
        """The journal entry with the run's result or error, if this object has written it."""

    # Reading

    async def load(self) -> None:
        """Read the record. Raises Unsupported if it has another version."""
        key = self.state.key
        while key.queue:  # a queued commit may be erasing the run
            with contextlib.suppress(QuorateError):
                await key.queue[-1].wait()
        record: RunRecord | None = await self.state.get(RunRecord, default=None)
        if record is not None and record.version > VERSION:
            raise Unsupported(f"a later version of Quorate has written {key.shown}: run that version on all workers")
        if record is not None and record.version < VERSION:
            raise Unsupported(
                f"{key.shown} has not been converted, as in a database that was restored from before the upgrade: stop "
                "all workers, and run `quorate app adopt`"
            )
        if record is not None:
            if self.outputs is not None:
                await self.outputs.load()
            self.record = record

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
        if entry is None and has_journal_rows(self.state.head(), self.record):
            return await self.state.map(JOURNAL, JournalEntry).get(name)
        return entry

    async def outcome(self) -> JournalEntry:
        """Return the journal entry with the result or error of a run that has ended."""
        outcome = self.last_entry or await self.entry(END)
        assert outcome is not None, "it is stored together with the end"
        return outcome

    async def read(self, wanted: WantedRows) -> ReadRows:
        """Read the rows that the state machine needs for a decision. This requires exclusive access to the run."""
        signals, unread = {}, self.state.map(SIGNALS, JournalEntry)
        for name in wanted.signals:
            signal = await unread.get(f"{name}/{self.record.signals[name][0]}")
            assert signal is not None, "the record counts it"
            signals[name] = signal
        child = await self.entry(CHILD + wanted.child) if wanted.child else None
        parents = []
        if wanted.parents:
            parents = [row async for row in self.state.map(PARENTS, Parent).items(limit=wanted.parents)]
        children = {}
        if wanted.children_bytes and has_journal_rows(self.state.key.latest, self.record):
            children = await find_outcomes(self.state, self.entries_max - 4, wanted.children_bytes)
        return ReadRows(signals, child, parents, await self.outcome() if wanted.outcome else None, children)

    # Writing

    async def write(self, commit: RunCommit) -> None:
        """Add a commit to the running call's transaction. Without a transaction, write it and wait for the store."""
        try:
            if not self.can_write(commit):
                await self.prepare(commit)
            changes = self._build_changes(commit)
            if changes is not self.state.transaction():
                await self.state.save(changes)
        except BaseException:
            if commit.record is not None:  # the state machine has already moved on to this record, so reload the run
                self.state.mark_stale()
            raise

    def submit(self, commit: RunCommit) -> Batch:
        """Queue a commit for writing. :meth:`can_write` must be true for it."""
        return self.state._submit(self._build_changes(commit))

    def can_write(self, commit: RunCommit) -> bool:
        """Return whether a commit can be written at once, without awaiting :meth:`prepare`."""
        return self.is_prepared() and not commit.clears_journal

    async def prepare(self, commit: RunCommit) -> None:
        """Wait until a commit can be written.

        Background cleanup and message delivery also write to the run's key. If one of their commits has failed, this
        method reloads the key.
        """
        key = self.state.key
        # Clearing the journal adds a counter to the key's main row. If that row is already large, check that it fits.
        if commit.clears_journal and key.size > key.slot.storage.store.value_max // 2:
            await self.state.prepare(value_bytes=sum(map(len, key.latest.value)) + len(JOURNAL))
        while not self.is_prepared():
            await self.state.prepare()
            if key.latest.has_bundle:  # an earlier erasure has deferred its changes to reminders; apply them now
                await key.unbundle()

    def _build_changes(self, commit: RunCommit) -> Changes:
        changes = self.state.edit()
        if commit.clears_journal:
            self._clear_journal(changes)
        for map in commit.cleared:
            self._clear_map(changes, map)
        if commit.record is not None:
            self.add_record(changes, commit.record)
        for name, replacement in commit.replaced:
            self._replace_entry(changes, name, replacement)
        for name, entry, has_scalars in commit.entries:
            self.add(changes, name, entry, has_scalars)
            if name == END:
                self.last_entry = entry
        for map, name, row in commit.rows:
            self.add_row(changes, map, name, None if row is None else _encode(row))
        for reminder, due in commit.reminders:
            changes.add(Entry("reminder", reminder, None if due is None else b"", due))
        for component, key, method, arguments, headers in commit.messages:
            message = StoredMessage(
                new_message_id(), component, key, "", method, _encode(arguments), self._clock.now(), headers
            )
            self.state.add_message(changes, message)
        return changes

    def _clear_journal(self, changes: Changes) -> None:
        head = self.state.key.latest
        if has_journal_rows(head, self.record):
            self._clear_map(changes, JOURNAL)
        # _last_line is the source line ("file:number") of the last step that pack_step() packed into this journal.
        changes.fields["journal"], self._last_line, self.last_entry = (), "", None
        if self.outputs is not None and (row := self.outputs.restart()) is not None:
            self._clear_map(changes, row[0])
            self.add_row(changes, *row)

    def _clear_map(self, changes: Changes, map: str) -> None:
        key = self.state.key
        generation = key.latest.generation(map)
        if key.unused_maps:
            key.unused_maps.pop(map, None)
        changes.add(Entry("sweep", f"{map}/{generation}/".encode(), b"", 0.0))
        changes.generations[map] = generation + 1

    def _replace_entry(self, changes: Changes, name: str, entry: JournalEntry | None) -> None:
        items = changes.fields.get("journal", self.state.key.latest.journal)
        entries = short_journal.unpack(items, self.record)
        if (replaced := entries.pop(name, None)) is not None:
            changes.fields["journal"] = tuple(pack_entry(*item, self.record) for item in entries.items())
            self._last_line = ""
        if entry is None and replaced is None:
            self.add_row(changes, JOURNAL, name, None)
        if entry is not None:
            self.add(changes, name, entry)
        elif name == END:
            self.last_entry = None
