"""Lets a worker host the limits that another version of the program adds after the worker has started.

Every worker must be able to host every limit of the app. If the worker's code does not declare a limit, the worker
hosts that limit without bounds. This lets the worker's runs release their permits of that limit. It also lets queued
runs continue if the deployment that added the limit is rolled back.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, final

from quorate.app.limits.client import LimitClients
from quorate.app.limits.records import Bounds
from quorate.app.model.definition import Definition
from quorate.errors import QuorateError

__all__ = ["LateLimits"]

RETRY_SECONDS: Final = 0.5

_log = logging.getLogger("quorate.app")


@final
class LateLimits:
    """Adds the limits that appear while a worker runs.

    ``find`` returns the stored limits that the worker does not know yet. ``host`` makes the worker serve a limit.
    ``offer`` announces to the other workers that this worker can serve the given limits.
    """

    def __init__(
        self,
        clients: LimitClients,
        find: Callable[[], Mapping[str, Definition]],
        host: Callable[[Definition], None],
        offer: Callable[[list[Definition]], Awaitable[None]],
    ) -> None:
        self._clients = clients
        self._find_unknown = find
        self._host_limit = host
        self._offer_limits = offer
        self._added_limits: list[Definition] = []
        self._seen_worker_changes = -1
        self._has_new_limits = asyncio.Event()
        self._task = clients.host.environment.tasks.repeat(
            self._update_offers, after=math.inf, wake=self._has_new_limits
        )
        self._is_closed = False
        clients.watcher.listen(self._add_new_limits)
        self._add_new_limits()

    def close(self) -> None:
        """Add no more limits."""
        self._is_closed = True
        self._task.cancel()

    def _add_new_limits(self) -> None:
        # Add each limit as soon as the placement table shows it. Otherwise a message to the limit would be refused
        # here as having an unknown receiver, and would not be retried until the limit moves to another worker.
        table = self._clients.watcher.table
        if self._is_closed or self._seen_worker_changes == table.worker_changes:
            return
        self._seen_worker_changes = table.worker_changes
        for definition in self._find_unknown().values():
            self._host_limit(definition)
            self._clients.add(definition, Bounds())
            self._added_limits.append(definition)
        if self._added_limits:
            self._has_new_limits.set()

    async def _update_offers(self) -> float:
        """Announce that this worker can host the added limits, unless it has. Return the seconds until the next try."""
        worker = self._clients.watcher.table.workers.get(self._clients.worker_name())
        if worker is not None and (missing := [new for new in self._added_limits if new.name not in worker.offers]):
            try:
                await self._offer_limits(missing)
            except QuorateError as error:
                _log.info("the worker %s cannot offer %s yet: %s", worker.name, missing[0].name, error)
                return RETRY_SECONDS
        return math.inf
