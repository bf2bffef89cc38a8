"""Gets the permits of new runs by direct requests, which cost much less than the messages of a queued run.

The run's owner asks before it stores the start, and holds the key's turn meanwhile. The server stores the run as a
holder if a permit is free, and otherwise refuses at once. A refused run queues as usual. If a run ends in the same
activation, its owner returns the permit in the same way, once the end is durable.

Nothing here is stored, so any request or answer may be lost. Therefore the server sends ``admit`` to each such holder
that it still has after a second. A run that lacks the permit answers with ``leave``. Any other run is an ordinary
holder from then on, whose last commit sends ``leave``.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, final

from quorate.app.limits.records import DirectAsk
from quorate.app.runtime.tasks import Tasks
from quorate.errors import QuorateError

__all__ = ["ANSWER_SECONDS", "DirectPermits"]

ANSWER_SECONDS: Final = 0.5
"""The timeout of a request. A start waits for it."""
PAUSE_SECONDS: Final = 5.0
"""After a request has failed, new runs queue for this long, so that their starts do not wait for a stalled server."""
ASKS_MAX: Final = 1000
"""How many starts may wait for the next request. Further runs queue."""


@final
class DirectPermits:
    """One worker's requests to one limit. ``send`` takes asks and releases, and returns which asks are granted."""

    def __init__(self, tasks: Tasks, send: Callable[[list[DirectAsk], list[str]], Awaitable[list[bool]]]) -> None:
        self.is_offered = False
        """Whether the server has said on its open stream that it takes such requests."""
        self._loop, self._send = tasks.loop, send
        self._asks: dict[DirectAsk, asyncio.Future[bool]] = {}
        self._releases: list[str] = []
        self._paused_until = 0.0
        self._wake = asyncio.Event()
        tasks.repeat(self._send_next, after=math.inf, wake=self._wake)

    def ask(self, name: str, group: str, priority: int) -> asyncio.Future[bool] | None:
        """Return a future that says whether a run has got its permit, or None if the run has to queue."""
        if not self.is_offered or len(self._asks) >= ASKS_MAX or time.monotonic() < self._paused_until:
            return None
        answer = self._asks[name, group, priority] = self._loop.create_future()
        self._wake.set()
        return answer

    def release(self, name: str) -> None:
        """Return the permit of a run whose end is durable."""
        self._releases.append(name)
        self._wake.set()

    async def _send_next(self) -> float:
        """Send one request at a time. The asks and releases that come up meanwhile share the next one."""
        asks, releases, self._asks, self._releases = self._asks, self._releases, {}, []
        try:
            grants = await self._send(list(asks), releases) if asks or releases else []
        except QuorateError:
            asks, self._asks, self._paused_until = asks | self._asks, {}, time.monotonic() + PAUSE_SECONDS
            grants = [False] * len(asks)
        for answer, is_granted in zip(asks.values(), grants, strict=True):
            if not answer.done():
                answer.set_result(is_granted)
        return math.inf
