"""The changes that one commit makes to a run, and the rows that are read to decide it.

This module does no I/O; ``stored.py`` does the reading and writing.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.workflows.journal.records import Parent

__all__ = ["DEADLINE", "NO_ROWS", "PARENTS", "SIGNALS", "START", "Message", "ReadRows", "RunCommit", "WantedRows"]

START: Final = b"quorate.start"
DEADLINE: Final = b"quorate.deadline"
"""The names of the reminders for ``after=`` and ``deadline=``. All other reminders are derived from the record."""
SIGNALS: Final = "signals"
PARENTS: Final = "parents"
"""The names of two maps: the unread signals, and the parent runs that wait for this run's outcome."""


class Message(NamedTuple):
    """A call that is stored with a commit, and then takes effect exactly once."""

    component: str
    key: bytes
    method: str
    arguments: tuple[Any, ...]
    headers: dict[str, str] | None = None


class RunCommit:
    """Changes that become durable together. They are applied in the order of these fields."""

    __slots__ = (
        "cleared", "clears_journal", "entries", "erases", "messages", "record", "reminders", "replaced", "rows",
    )  # fmt: skip

    def __init__(
        self, *, erases: bool = False, clears_journal: bool = False, cleared: tuple[str, ...] = (),
        record: RunRecord | None = None, replaced: tuple[tuple[str, JournalEntry | None], ...] = (),
        entries: list[tuple[str, JournalEntry, bool]] | None = None,
        rows: tuple[tuple[str, str, JournalEntry | Parent | None], ...] = (),
        reminders: tuple[tuple[bytes, float | None], ...] = (), messages: tuple[Message, ...] = (),
    ) -> None:  # fmt: skip
        self.erases = erases
        self.clears_journal = clears_journal
        """Whether to drop all journal entries and all items of outputs."""
        self.cleared = cleared
        """The names of other maps whose rows are all dropped."""
        self.record = record
        """The new record, or None if it is unchanged. A commit that changes it must be written in the key's turn."""
        self.replaced = replaced
        """Journal entries to overwrite, by name, even if they already have an outcome. None deletes the entry."""
        self.entries = [] if entries is None else entries
        """Journal entries to write that have no stored outcome yet, as (name, entry, has_scalars). ``has_scalars`` says
        that the digest can be computed from the arguments."""
        self.rows = rows
        """Rows of other maps, as (map, name, value). The value None deletes the row."""
        self.reminders = reminders
        self.messages = messages


class WantedRows(NamedTuple):
    """The stored rows that must be read before the machine can make a decision."""

    signals: tuple[str, ...] = ()
    """For each of these signal names, read the oldest unread signal."""
    child: str = ""
    """Read the outcome that a child sent to the call with this key. It was too large to keep in memory."""
    parents: int = 0
    """Read up to this many of the waiting parents."""
    outcome: bool = False
    children_bytes: int = 0
    """Read the newest outcomes that children have sent, up to this many bytes."""


class ReadRows(NamedTuple):
    """The rows that were read for a :class:`WantedRows`."""

    signals: dict[str, JournalEntry]
    child: JournalEntry | None
    parents: list[tuple[str, Parent]]
    outcome: JournalEntry | None
    children: dict[str, JournalEntry]


NO_ROWS: Final = ReadRows({}, None, [], None, {})
