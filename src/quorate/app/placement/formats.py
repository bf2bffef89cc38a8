"""Keeps workers of Quorate 0.1 away from state that they would misread.

Such a worker refuses to start if the stored declaration of a component differs from its own. So the first use of a
newer feature adds a marker to all declarations, which later workers ignore when they compare.
"""

from __future__ import annotations

import asyncio
from typing import Final, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.placement.table import FORMAT, component_key, encode_declaration
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.reserve import commit_with_reserve
from quorate.errors import Unsupported

__all__ = ["FormatGuard"]

POLL_SECONDS: Final = 1.0


@final
class FormatGuard:
    """Enables the features of format 2 when all workers know it."""

    def __init__(self, client: Client, watcher: TableWatcher) -> None:
        self._client = client
        self._watcher = watcher
        self._checked_changes = -1
        self._marking = asyncio.Lock()

    async def require(self, feature: str) -> None:
        """Return when no older worker runs or can start. Raises Unsupported while one runs."""
        table = self._watcher.table
        while self._checked_changes != table.placement_changes:
            async with self._marking:
                older = sorted(worker.name for worker in table.workers.values() if worker.format < FORMAT)
                if older:
                    raise Unsupported(
                        f"{feature} needs Quorate 0.2 in all workers of the app: upgrade or stop {', '.join(older)}"
                    )
                unmarked = next((name for name in table.declarations if name not in table.marked), None)
                if unmarked is None:
                    self._checked_changes = table.placement_changes
                else:
                    await self._mark(unmarked)

    async def _mark(self, component: str) -> None:
        table = self._watcher.table
        row = op.put(component_key(component), encode_declaration(table.declarations[component], is_marked=True))
        await commit_with_reserve(self._client.transaction().then(row))
        if component not in table.marked:  # a table with the marker also has every worker that joined before it
            await self._watcher.change(POLL_SECONDS)
