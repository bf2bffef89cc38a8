"""Finds out within a fraction of a second whether another worker has *stalled*: it is frozen, dead or cut off.

A late answer to a request does not show that, because the request may be waiting for the store. A ping needs only the
worker's event loop. The wait for it is counted in ticks of this worker's own loop. So a worker that was frozen itself
blames nobody for that time, and the busier a worker is, the longer it waits for others.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final, final

from quorate.app.calling.caller import Caller
from quorate.app.placement.table import Table
from quorate.app.runtime.tasks import Tasks
from quorate.errors import QuorateError

__all__ = ["CHECK_SECONDS", "Pings"]

CHECK_SECONDS: Final = 0.1
"""How long a request waits before its receiver gets a ping, and between the checks that follow."""
TICK_SECONDS: Final = 0.03
DIRECT_TICKS: Final = 6
"""After this many ticks, a ping to a worker's port is overdue."""
INDIRECT_TICKS: Final = 33
"""The same for the tunnel, which may poll for 0.2 s in each direction, and for the first connection to a worker."""
PING_SECONDS: Final = 5.0
"""How long a ping is awaited or repeated. After that, the next question about its worker begins anew."""
RETRY_SECONDS: Final = 0.1
SMALL_FLEET: Final = 10
TRUST_SECONDS_MAX: Final = 1.0
"""In a larger fleet, an answer stays valid for up to this long. All workers wait for the same dispatcher and owners,
and their pings would otherwise be most of the work of one that is already slow."""


@final
class Pings:
    """The pings of one worker. It sends them only when it is asked about a worker, and one at a time to each."""

    def __init__(self, tasks: Tasks, table: Table, caller: Caller) -> None:
        self._tasks, self._table, self._caller = tasks, table, caller
        self._verdicts: dict[str, asyncio.Future[bool]] = {}
        """For each worker with a ping under way, whether the answer has come in time."""
        self._trusted: set[str] = set()
        """The workers whose last answer is still valid."""

    def is_overdue(self, worker: str) -> bool:
        """Return whether a worker's answer to a ping is overdue. If no ping is under way, send one for a later call."""
        if worker in self._trusted and worker not in self._verdicts:
            return False
        verdict = self._verdict_on(worker)
        return verdict.done() and not verdict.result()

    async def answers(self, worker: str) -> bool:
        """Return whether a worker answers a ping in time."""
        return await asyncio.shield(self._verdict_on(worker))

    def _verdict_on(self, worker: str) -> asyncio.Future[bool]:
        if worker not in self._verdicts:
            verdict = self._verdicts[worker] = self._tasks.loop.create_future()
            self._count_down(verdict, DIRECT_TICKS if self._caller.has_reached_port(worker) else INDIRECT_TICKS)
            self._tasks.start(self._ping(worker))
        return self._verdicts[worker]

    def _count_down(self, verdict: asyncio.Future[bool], ticks: int) -> None:
        if verdict.done():
            return
        if ticks:
            self._tasks.loop.call_later(TICK_SECONDS, self._count_down, verdict, ticks - 1)
        else:
            verdict.set_result(False)

    async def _ping(self, worker: str) -> None:
        deadline, has_answered = time.monotonic() + PING_SECONDS, False
        while worker in self._table.workers and (time.monotonic() < deadline or not self.is_overdue(worker)):
            with contextlib.suppress(QuorateError):
                if has_answered := await self._caller.ping(worker, PING_SECONDS):
                    break
            await asyncio.sleep(RETRY_SECONDS)
        if not (verdict := self._verdicts.pop(worker)).done():
            verdict.set_result(has_answered)
        seconds = CHECK_SECONDS * (len(self._table.workers) / SMALL_FLEET - 1)
        if has_answered and seconds > 0:
            self._trusted.add(worker)
            self._tasks.loop.call_later(min(seconds, TRUST_SECONDS_MAX), self._trusted.discard, worker)
