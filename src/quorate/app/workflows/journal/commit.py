"""What one commit changes in a run, and the rows that are read for it. ``stored.py`` writes and reads them. Pure."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from quorate.app.core.records.runs import JournalEntry, RunRecord
from quorate.app.workflows.journal.records import Parent

__all__ = ["DEADLINE", "NO_ROWS", "PARENTS", "SIGNALS", "START", "Message", "ReadRows", "RunCommit", "WantedRows"]

START: Final = b"quorate.start"
DEADLINE: Final = b"quorate.deadline"
"""The reminders for ``after=`` and ``deadline=``. All other reminders follow from the record."""
SIGNALS: Final = "signals"
PARENTS: Final = "parents"
"""The maps with the unread signals, and with the runs that wait for the outcome."""


class Message(NamedTuple):
    """A call that is stored with a commit, and then takes effect once."""

    component: str
    key: bytes
    method: str
    arguments: tuple[Any, ...]
    headers: dict[str, str] | None = None


class RunCommit:
    """Changes that become durable together. They are made in the order of these fields."""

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
        """Whether all entries and all items of outputs are dropped."""
        self.cleared = cleared
        """Other maps whose rows are dropped."""
        self.record = record
        """None if it stays as it is. Only such a commit may be written outside of the key's turn."""
        self.replaced = replaced
        """Entries that may have an outcome already, by name. None deletes one."""
        self.entries = [] if entries is None else entries
        """Entries without an outcome so far. Each has its name, and says whether its arguments give its digest."""
        self.rows = rows
        """Rows of other maps, by map and name. None deletes one."""
        self.reminders = reminders
        self.messages = messages


class WantedRows(NamedTuple):
    """The rows that a decision needs."""

    signals: tuple[str, ...] = ()
    """The names whose oldest unread signal is needed."""
    child: str = ""
    """The step whose child has sent an outcome that is too large to stay in memory."""
    parents: int = 0
    """How many of the waiting parents."""
    outcome: bool = False
    children_bytes: int = 0
    """How many bytes of the newest outcomes that children have sent."""


class ReadRows(NamedTuple):
    """The answer to a :class:`WantedRows`."""

    signals: dict[str, JournalEntry]
    child: JournalEntry | None
    parents: list[tuple[str, Parent]]
    outcome: JournalEntry | None
    children: dict[str, JournalEntry]


NO_ROWS: Final = ReadRows({}, None, [], None, {})
