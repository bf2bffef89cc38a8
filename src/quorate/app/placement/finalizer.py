"""A worker's part in finalizing its app: it finishes when the last older worker has left, and reports that."""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final, final

from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.table import MARKERS, NEWEST_FORMAT, RELEASES
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.binding import Binding
from quorate.errors import QuorateError

__all__ = ["Finalizer"]

RETRY_SECONDS: Final = 1.0

_log = logging.getLogger("quorate.app")


@final
class Finalizer:
    """Create it before the worker joins. Call :meth:`update` afterward, and whenever ``changed`` is set."""

    def __init__(self, guard: FormatGuard, watcher: TableWatcher, binding: Binding) -> None:
        self.changed: Final = asyncio.Event()
        self._guard = guard
        self._table = table = watcher.table
        self._binding = binding
        self._handled_changes = -1
        self._format_in_store = 0
        self._known_format = table.finalized_format if table.declarations else NEWEST_FORMAT
        self._known_older: list[str] = []
        """The finalized format and the older workers as of the last update, so that only changes are logged.

        A new app starts at the newest format, so nothing is logged for it.
        """
        watcher.listen(self._notice)

    def _notice(self) -> None:
        if self._table.placement_changes != self._handled_changes and self._table.requested_format:
            self.changed.set()

    async def update(self) -> float:
        """Finalize the app if that is requested and possible. Returns the seconds until the next attempt."""
        table, app = self._table, self._binding.app
        self._handled_changes = table.placement_changes
        try:
            older = await self._guard.finish_finalizing(table.requested_format) if table.requested_format else []
            if (format := table.finalized_format) > self._format_in_store:
                await self._binding.mark(MARKERS[format])
                self._format_in_store = format
        except QuorateError as error:
            _log.warning("cannot finish finalizing the app %s, and will try again: %s", app, error)
            return RETRY_SECONDS
        if format > self._known_format:
            release = RELEASES[format - 1]
            _log.warning("the app %s is now finalized: workers of Quorate %s and earlier cannot start", app, release)
        if older and older != self._known_older:
            _log.info("the app %s will be finalized when these older workers have left: %s", app, ", ".join(older))
        self._known_format, self._known_older = format, older
        return math.inf
