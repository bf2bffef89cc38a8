"""A worker's part in finalizing its app: it finishes when the last older worker has left, and reports that."""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final, final

from quorate.app.placement.formats import FormatGuard
from quorate.app.placement.table import MARKERS, RUNS_FORMAT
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
        self._is_in_store = False
        self._reported: list[str] | None = [] if table.is_finalized or not table.declarations else None
        """The older workers as the log last named them. It is empty for a finalized or new app."""
        watcher.listen(self._notice)

    def _notice(self) -> None:
        if self._table.placement_changes != self._handled_changes and self._table.is_finalize_requested:
            self.changed.set()

    async def update(self) -> float:
        """Finalize the app if that is requested and possible. Returns the seconds until the next attempt."""
        table, app = self._table, self._binding.app
        self._handled_changes = table.placement_changes
        if not table.is_finalize_requested:
            self._reported = None
            return math.inf
        try:
            older = await self._guard.finish_finalizing()
            if not (older or self._is_in_store):
                await self._binding.mark(MARKERS[RUNS_FORMAT])
                self._is_in_store = True
        except QuorateError as error:
            _log.warning("cannot finish finalizing the app %s, and will try again: %s", app, error)
            return RETRY_SECONDS
        if older != self._reported:
            self._reported = older
            if older:
                _log.info("the app %s will be finalized when these older workers have left: %s", app, ", ".join(older))
            else:
                _log.warning("the app %s is now finalized: workers of Quorate 0.3 and earlier cannot start", app)
        return math.inf
