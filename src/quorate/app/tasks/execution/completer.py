"""Keeps the changes of the rows that this worker has claimed until they are durable.

A change is fenced by its claim. If the store refuses it, or does not answer, the row is read again. While it still has
this worker's claim, the change is decided anew, and otherwise it is dropped.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Final, Protocol, final

from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import TaskRow
from quorate.app.tasks.stores.interface import Change, StoredRow
from quorate.errors import LimitExceeded, NoRoom

__all__ = ["ClaimedRow", "Completer"]

BATCH_CHANGES_MAX: Final = 256


class ClaimedRow(Protocol):
    """A row with this worker's claim. ``claimed`` is the row as it was last read or written."""

    claimed: StoredRow

    def decide(self) -> TaskRow:
        """Return what should be stored in place of ``claimed``."""

    def note_stored(self, stored: StoredRow) -> None:
        """Note that the result of the last :meth:`decide` is durable."""

    def note_read(self, stored: StoredRow | None) -> bool:
        """Note the row's present state, and return whether it still has the claim."""

    def note_too_large(self, error: LimitExceeded) -> None:
        """Note that the store can never take the result of the last :meth:`decide`."""


@final
class Completer:
    """The changes of one worker. ``wake`` makes the worker send its next request."""

    def __init__(self, editor: RowEditor, wake: Callable[[], None]) -> None:
        self._editor, self._wake = editor, wake
        self._waiting: dict[ClaimedRow, None] = {}
        self._doubted: dict[ClaimedRow, None] = {}
        """The rows that have to be read before their next change."""

    @property
    def is_idle(self) -> bool:
        """Whether no change or read waits for the next request."""
        return not (self._waiting or self._doubted)

    @property
    def has_doubts(self) -> bool:
        """Whether :meth:`read_doubted` has to precede the next request."""
        return bool(self._doubted)

    def add(self, held: ClaimedRow) -> None:
        """Change a row with the next request."""
        self._waiting[held] = None
        self._wake()

    def doubt(self, held: ClaimedRow) -> None:
        """Read a row again, because another process may have changed it."""
        self._doubted[held] = None
        self._wake()

    def drop(self, held: ClaimedRow) -> None:
        """Forget a row that has lost its claim."""
        self._waiting.pop(held, None)
        self._doubted.pop(held, None)

    async def read_doubted(self) -> None:
        """Read the rows that may have changed. Raises the errors of the store."""
        doubted, self._doubted = list(self._doubted), {}
        try:
            rows = await self._editor.store.get([held.claimed.row.key for held in doubted])
        except BaseException:
            self._doubted |= dict.fromkeys(doubted)
            raise
        for held, stored in zip(doubted, rows, strict=True):
            if not held.note_read(stored):
                self.drop(held)

    def take(self) -> tuple[list[ClaimedRow], list[Change]]:
        """Return the rows and the changes for the next request. Pass its outcome to :meth:`settle`."""
        batch = list(itertools.islice(self._waiting, BATCH_CHANGES_MAX))
        for held in batch:
            del self._waiting[held]
        return batch, [Change(held.claimed, held.decide()) for held in batch]

    async def store_singly(self, batch: Sequence[ClaimedRow]) -> None:
        """Find the changes for whose size the store has refused a batch, and store the others. Raises its errors."""
        for held in batch:
            self.drop(held)
            change = Change(held.claimed, held.decide())
            try:
                revisions = (await self._editor.store.exchange([change])).revisions
            except BaseException as error:
                self.settle([held], [change], [None])
                if isinstance(error, NoRoom) or not isinstance(error, LimitExceeded):
                    raise
                held.note_too_large(error)
            else:
                self.settle([held], [change], revisions)

    def settle(self, batch: Sequence[ClaimedRow], changes: Sequence[Change], revisions: Sequence[object]) -> None:
        """Note the new revision of each row, or None if its change was refused or has an unknown outcome."""
        for held, (old, new), revision in zip(batch, changes, revisions, strict=True):
            if revision is None or new is None:
                self._waiting[held] = self._doubted[held] = None
            else:
                held.note_stored(StoredRow(new, revision))
                self._editor.announce(old.row, new)
