"""Lets a worker host those of Quorate's own components that its app gains after the worker has started.

One is the relay of enqueued tasks, which an app needs from its first ``enqueue`` on. The others are the limits that
another version of the program adds. Every worker must be able to host every limit of the app. If the worker's code does
not declare a limit, the worker hosts that limit without bounds. This lets the worker's runs release their permits of
that limit. It also lets queued runs continue if the deployment that added the limit is rolled back.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, final

from quorate.app.model.definition import Definition
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.tasks import Tasks
from quorate.errors import QuorateError

__all__ = ["LateComponents"]

RETRY_SECONDS: Final = 0.5

_log = logging.getLogger("quorate.app")


@final
class LateComponents:
    """Adds the components that appear while a worker runs.

    ``find`` returns those that the worker does not know yet. ``host`` makes the worker serve one. ``offer`` announces
    to the other workers that this worker can serve the given components.
    """

    def __init__(
        self,
        tasks: Tasks,
        watcher: TableWatcher,
        worker_name: Callable[[], str],
        find: Callable[[], Mapping[str, Definition]],
        host: Callable[[Definition], None],
        offer: Callable[[list[Definition]], Awaitable[None]],
    ) -> None:
        self._table = watcher.table
        self._worker_name = worker_name
        self._find_unknown = find
        self._host = host
        self._offer = offer
        self._added: list[Definition] = []
        self._seen_worker_changes = -1
        self._may_lack_offers = asyncio.Event()
        self._task = tasks.repeat(self._update_offers, after=math.inf, wake=self._may_lack_offers)
        self._is_closed = False
        watcher.listen(self._add_new_components)
        self._add_new_components()

    def close(self) -> None:
        """Add no more components."""
        self._is_closed = True
        self._task.cancel()

    def _add_new_components(self) -> None:
        # Add each one as soon as the placement table shows it. Otherwise a message to a limit would be refused here as
        # having an unknown receiver, and would not be retried until the limit moves to another worker.
        if self._is_closed or self._seen_worker_changes == self._table.worker_changes:
            return
        self._seen_worker_changes = self._table.worker_changes
        for definition in self._find_unknown().values():
            self._host(definition)
            self._added.append(definition)
        if self._added:
            self._may_lack_offers.set()

    async def _update_offers(self) -> float:
        """Announce that this worker can host the added components, unless it has. Return the seconds until a retry."""
        worker = self._table.workers.get(self._worker_name())
        if worker is not None and (missing := [new for new in self._added if new.name not in worker.offers]):
            try:
                await self._offer(missing)
            except QuorateError as error:
                _log.info("the worker %s cannot offer %s yet: %s", worker.name, missing[0].name, error)
                return RETRY_SECONDS
        return math.inf
