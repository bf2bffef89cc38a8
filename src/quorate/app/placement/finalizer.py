"""Completes a request to *finalize* an app, that is, to switch it to a newer storage format for good.

The switch has to wait until the last worker of an older Quorate release has left.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final, final

from quorate.app.core import rules
from quorate.app.core.repeats import Repeats
from quorate.app.placement.formats import FormatGuard, markers_up_to
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.binding import Binding
from quorate.errors import QuorateError

__all__ = ["Finalizer"]

RETRY_SECONDS: Final = 1.0

_log = logging.getLogger("quorate.app")


@final
class Finalizer:
    """Switches the app to the requested storage format once no older worker is left, and logs the progress.

    Create it before the worker joins. Call :meth:`update` afterward, and whenever ``changed`` is set.
    """

    def __init__(self, guard: FormatGuard, watcher: TableWatcher, binding: Binding) -> None:
        self.changed: Final = asyncio.Event()
        self._guard = guard
        self._table = table = watcher.table
        self._binding = binding
        self._repeats = Repeats()
        self._seen_worker_changes = -1
        self._format_in_store = 0
        self._last_format = table.finalized_format if table.declarations else rules.NEWEST_FORMAT
        """The app's format at the last update. A new app starts at the newest format, so no switch is logged for it."""
        self._last_older_workers: list[str] = []
        """The workers of older releases at the last update. They are logged only when this list changes."""
        watcher.listen(self._on_table_change)

    def _on_table_change(self) -> None:
        if self._table.worker_changes != self._seen_worker_changes and self._table.requested_format:
            self.changed.set()

    async def update(self) -> float:
        """Finalize the app if that is requested and possible. Returns the seconds until the next attempt."""
        table, app = self._table, self._binding.app
        self._seen_worker_changes = table.worker_changes
        try:
            older = await self._guard.finish_finalizing(table.requested_format) if table.requested_format else []
            if (format := table.finalized_format) > self._format_in_store:
                await self._binding.mark(markers_up_to(format))
                self._format_in_store = format
        except QuorateError as error:
            if self._repeats.may_log():
                _log.warning("cannot finish finalizing the app %s, and will try again: %s", app, error)
            return RETRY_SECONDS
        if format > self._last_format:
            release = rules.RELEASES[format - 1]
            _log.warning("the app %s is now finalized: workers of Quorate %s and earlier cannot start", app, release)
        if older and older != self._last_older_workers:
            _log.info("the app %s will be finalized when these older workers have left: %s", app, ", ".join(older))
        self._last_format, self._last_older_workers = format, older
        return math.inf
