"""Lets the requests of one worker wait for the ends of tasks. A hint wakes them, and they poll in case it is lost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final, final

from msgspec.structs import replace

from quorate.app.core._core import Deadlines
from quorate.app.placement.table import Table
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.row import RowKey, TaskRow

__all__ = ["EndWaiters", "Watch"]

POLL_SECONDS: Final = 3.0


@final
class Watch:
    """The interest of one request in one row. It begins before the request reads or writes, so it misses no hint."""

    __slots__ = ("ended", "is_hinted", "woken")

    def __init__(self) -> None:
        self.ended: TaskRow | None = None
        """The row, if this worker has stored its end."""
        self.is_hinted = False
        self.woken: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """End the present pause."""
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


@final
class EndWaiters:
    """The waiting requests of a worker."""

    def __init__(self, editor: RowEditor, table: Table, deadlines: Deadlines, get_name: Callable[[], str]) -> None:
        self._editor, self._table, self._deadlines, self._get_name = editor, table, deadlines, get_name
        self._watches: dict[RowKey, dict[Watch, None]] = {}
        editor.listeners.append(self._note_change)

    def watch(self, key: RowKey) -> Watch:
        """Collect the news of a row until :meth:`unwatch`."""
        self._watches.setdefault(key, {})[watch := Watch()] = None
        return watch

    def unwatch(self, key: RowKey, watch: Watch) -> None:
        """Undo :meth:`watch`."""
        del self._watches[key][watch]
        if not self._watches[key]:
            del self._watches[key]

    def note_hint(self, key: RowKey) -> None:
        """Let the requests that wait for a row read it again."""
        for watch in self._watches.get(key, ()):
            watch.is_hinted = True
            watch.wake()

    def _note_change(self, old: TaskRow | None, new: TaskRow) -> None:
        for watch in self._watches.get(new.key, ()):
            watch.ended = None if new.ended is None else new
            if watch.ended is not None:
                watch.wake()

    def enlist(self, row: TaskRow) -> TaskRow:
        """Return an open row with this worker among those that get a hint at its end."""
        if row.ended is not None or (name := self._get_name()) in row.waiters:
            return row
        return replace(row, waiters=(*(other for other in row.waiters if other in self._table.workers), name))

    async def wait(self, row: TaskRow, watch: Watch, until: float) -> TaskRow | None:
        """Return a run when it has ended, or as it is at the monotonic time ``until``. Return None if it is gone."""
        incarnation, must_read = row.incarnation, self.enlist(row) is not row
        while row.ended is None and (now := time.monotonic()) < until:
            if not (must_read or watch.is_hinted or watch.ended):
                watch.woken = asyncio.Future()
                self._deadlines.add(min(now + POLL_SECONDS, until), Watch.wake, watch)
                try:
                    await watch.woken
                finally:
                    self._deadlines.remove(watch)
            latest, watch.ended, watch.is_hinted, must_read = watch.ended, None, False, False
            if latest is None or latest.incarnation != incarnation:
                latest = await self._editor.update(row.key, self.enlist)
            if latest is None or latest.incarnation != incarnation:
                return None
            row = latest
        return row
