"""Reads the rows of journals in pages, so that large results do not fill a worker's memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core.records.head import Head
from quorate.app.core.records.runs import JOURNAL, VERSION, JournalEntry, RunRecord
from quorate.app.state import short_journal
from quorate.app.state.store import Entry, Kind
from quorate.app.workflows.journal.records import CHILD

__all__ = ["LARGE_BYTES", "JournalReader", "ReadingBudget", "has_journal_rows"]

Scan: TypeAlias = Callable[[Kind, bytes, bytes, int], Awaitable[list[Entry]]]
ScanPage: TypeAlias = Callable[[bytes, bytes, int], Awaitable[tuple[list[Entry], bool]]]

FIRST_PAGE_ROWS: Final = 8
PAGE_ROWS: Final = 512
PAGE_BYTES: Final = 2 << 20
BUDGET_BYTES: Final = 16 << 20
"""How many bytes of large results a worker may keep in memory while it reads journals, summed over all runs."""
LARGE_BYTES: Final = 2048
"""A value above this size counts as large."""

_decode: Final = msgspec.msgpack.Decoder(JournalEntry).decode


def has_journal_rows(head: Head, record: RunRecord) -> bool:
    """Return whether a run may have journal entries in rows of their own, and not only in its key's main row."""
    # A command can read a run before the first worker has converted it; see door/journals.py.
    return record.version < VERSION or JOURNAL in (head.generations or ())


@final
class ReadingBudget:
    """How many more bytes of large results a worker's journal readers may hold in memory."""

    def __init__(self) -> None:
        self.left = BUDGET_BYTES


@final
class JournalReader:
    """Reads the committed journal of one run. A reader with a budget must be closed with :meth:`close`."""

    def __init__(
        self, scan: Scan, scan_page: ScanPage, head: Head, record: RunRecord, budget: ReadingBudget | None = None
    ) -> None:
        self.left_out: Final[set[str]] = set()
        """The names of the outcomes whose values were dropped to stay within the budget. :meth:`value` rereads one."""
        self._scan = scan
        self._scan_page = scan_page
        self._head = head
        self._record = record
        self._prefix = b"%b/%d/" % (JOURNAL.encode(), head.generation(JOURNAL))
        self._budget = budget
        self._bytes_held = 0

    def entries_in_head(self) -> dict[str, JournalEntry]:
        """Return the entries that are stored in the key's head (its main row), and not in rows of their own."""
        return short_journal.unpack(self._head.journal, self._record)

    async def pages(self, after: str | None = None) -> AsyncIterator[dict[str, JournalEntry]]:
        """Yield the entries that have rows of their own, sorted by name. Small rows are read in larger pages."""
        if not has_journal_rows(self._head, self._record):
            return
        prefix, prefix_length = self._prefix, len(self._prefix)
        start, limit, largest = prefix if after is None else prefix + after.encode() + b"\0", FIRST_PAGE_ROWS, 1
        # The first page uses scan() and not scan_page(), because a store can batch the scan() calls of many runs.
        rows = await self._scan("item", start, prefix + b"\xff", limit)
        has_more = len(rows) == limit
        while True:
            yield {row.name[prefix_length:].decode(): _decode(row.value or b"") for row in rows}
            if not has_more:
                return
            start, largest = (rows[-1].name + b"\0", max(largest, *[len(row.value or b"") for row in rows[-limit:]]))
            rows, limit = [], min(4 * limit, PAGE_ROWS, 1 + PAGE_BYTES // largest)
            rows, has_more = await self._scan_page(start, prefix + b"\xff", limit)

    async def read(self) -> dict[str, JournalEntry]:
        """Return all entries."""
        entries = self.entries_in_head()
        async for page in self.pages():
            entries.update(page)
            if self._budget is not None:
                self._apply_budget(self._budget, page)
        return entries

    def _apply_budget(self, budget: ReadingBudget, page: dict[str, JournalEntry]) -> None:
        for name, entry in page.items():
            if (size := len(entry.value)) <= LARGE_BYTES or entry.kind == "cancel":
                continue
            if name.startswith(CHILD):  # drop a child's result; it is read again when run() is about to receive it
                entry.value = b""
            elif not entry.position:
                continue
            elif size <= budget.left:
                budget.left -= size
                self._bytes_held += size
            else:
                entry.value = b""
                self.left_out.add(name)

    async def value(self, name: str) -> bytes:
        """Read the value of an entry that has a row of its own. The value is empty if the row is gone."""
        row = self._prefix + name.encode()
        rows = await self._scan("item", row, row + b"\0", 1)
        return _decode(rows[0].value or b"").value if rows else b""

    def close(self) -> None:
        """Give the bytes that this reader holds back to the budget."""
        if self._budget is not None:
            self._budget.left += self._bytes_held
            self._bytes_held = 0
