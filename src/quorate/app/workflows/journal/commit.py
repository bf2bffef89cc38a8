"""The changes that one commit makes to a run, and the rows that the state machine needs to decide on them.

This module does no I/O; ``stored.py`` does the reading and writing.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.workflows.journal.records import Parent

__all__ = ["DEADLINE", "NO_ROWS", "PARENTS", "SIGNALS", "START", "Message", "ReadRows", "RunCommit", "WantedRows"]

START: Final = b"quorate.start"
DEADLINE: Final = b"quorate.deadline"
"""``START`` and ``DEADLINE`` name the reminders for ``after=`` and ``deadline=``. A commit lists these two
explicitly, while a run's other reminders are derived from its record."""
SIGNALS: Final = "signals"
PARENTS: Final = "parents"
"""The names of two stored maps: ``SIGNALS`` has the unread signals, and ``PARENTS`` the runs that await this run."""


class Message(NamedTuple):
    """A one-way call that is stored with a commit. It is delivered afterward, and takes effect exactly once."""

    component: str
    key: bytes
    method: str
    arguments: tuple[Any, ...]
    headers: dict[str, str] | None = None


class RunCommit:
    """Changes to a run that become durable together. They are applied in the order of the constructor's parameters."""

    __slots__ = (
        "cleared", "clears_journal", "entries", "freed_permit", "messages", "record", "reminders", "replaced",
        "rows",
    )  # fmt: skip

    def __init__(
        self, *, clears_journal: bool = False, cleared: tuple[str, ...] = (),
        record: RunRecord | None = None, replaced: tuple[tuple[str, JournalEntry | None], ...] = (),
        entries: list[tuple[str, JournalEntry, bool]] | None = None,
        rows: tuple[tuple[str, str, JournalEntry | Parent | None], ...] = (),
        reminders: tuple[tuple[bytes, float | None], ...] = (), messages: tuple[Message, ...] = (),
    ) -> None:  # fmt: skip
        self.clears_journal = clears_journal
        """Whether to drop all journal entries, and all items that the run has emitted to its outputs."""
        self.cleared = cleared
        """The names of maps, other than the journal, whose rows are all dropped."""
        self.record = record
        """The new record, or None if it is unchanged. A change needs exclusive access to the run's key."""
        self.replaced = replaced
        """Journal entries to overwrite, by name, even if they already have an outcome. None deletes the entry."""
        self.entries = [] if entries is None else entries
        """Journal entries to write for steps that have no stored outcome yet, as (name, entry, has_scalars).
        ``has_scalars`` says that all arguments are scalars. Their digest can be recomputed, and need not be stored."""
        self.rows = rows
        """Rows of maps other than the journal, as (map, name, value). The value None deletes the row."""
        self.reminders = reminders
        """The reminders to set, as (name, due time). The time None deletes the reminder."""
        self.messages = messages
        self.freed_permit = ""
        """The run's name at its limit, if the worker has to return the permit once this commit is durable."""


class WantedRows(NamedTuple):
    """The stored rows that must be read before the run's state machine can make a decision."""

    signals: tuple[str, ...] = ()
    """For each of these signal names, read the oldest unread signal."""
    child: str = ""
    """Read a child's outcome that was too large to keep in memory. This is the subscribing call's journal key."""
    parents: int = 0
    """Read up to this many of the runs that wait for this run's outcome."""
    outcome: bool = False
    """Whether to read the run's own outcome."""
    children_bytes: int = 0
    """Read the newest outcomes that children have sent, up to this many bytes, to keep them across ``restart()``."""


class ReadRows(NamedTuple):
    """The rows that were read for a :class:`WantedRows`."""

    signals: dict[str, JournalEntry]
    child: JournalEntry | None
    parents: list[tuple[str, Parent]]
    outcome: JournalEntry | None
    children: dict[str, JournalEntry]


NO_ROWS: Final = ReadRows({}, None, [], None, {})
