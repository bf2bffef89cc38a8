"""Stores and removes the *stall marks*, by which all workers skip a stalled worker when they choose a dispatcher.

A mark is a row of the table, because workers that each went by their own pings would disagree about the dispatcher. It
changes nothing else: the marked worker keeps its slots, and executes tasks. So a wrong mark costs only a move.

A mark belongs to the session of its *author*, who removes it after ``MARK_SECONDS``. Three rules keep the dispatcher
from wandering, and from moving to a worker that is itself cut off:

1. A marked worker marks nobody. That is a condition of the write, so one worker always remains.
2. No mark is added once half of the workers have one.
3. If there is a third worker, one has to answer the author's ping in time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import Final, final

from quorate.aio import Client, Session
from quorate.api import op
from quorate.app.placement.table import STALL_MARKS, WORKERS
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.tasks import Tasks
from quorate.app.stores.reserve import commit_with_reserve
from quorate.app.tasks.dispatch.pings import Pings
from quorate.app.tasks.dispatch.roster import Roster
from quorate.errors import QuorateError

__all__ = ["StallMarks"]

MARK_SECONDS: Final = 30.0
"""A mark outlasts a stall, because a worker that has stalled once tends to do so again."""
WITNESSES_MAX: Final = 3
"""How many third workers an author pings."""
RETRY_SECONDS: Final = 1.0

_log = logging.getLogger("quorate.app")


@final
class StallMarks:
    """The marks of one author. ``get_session`` returns the worker's session, or None while it has none."""

    def __init__(
        self, tasks: Tasks, watcher: TableWatcher, worker_name: Callable[[], str], pings: Pings, client: Client,
        get_session: Callable[[], Session | None],
    ) -> None:  # fmt: skip
        self._tasks, self._worker_name = tasks, worker_name
        self._watcher, self._table = watcher, watcher.table
        self._pings = pings
        self._client, self._get_session = client, get_session
        self._marking: asyncio.Task[None] | None = None
        self._removals: dict[str, asyncio.Task[None]] = {}

    def check(self, worker: str) -> None:
        """Mark a worker if it has stalled. Call this repeatedly while it fails to answer a request."""
        if self._pings.is_overdue(worker) and (self._marking is None or self._marking.done()):
            self._marking = self._tasks.start(self._mark(worker))

    async def _mark(self, worker: str) -> None:
        author, roster = self._worker_name(), Roster(self._table)
        others = [other.name for other in roster.members if other.name not in (author, worker)]
        if roster.may_mark(author, worker) and (not others or await self._reaches_any(others[:WITNESSES_MAX])):
            if not self._pings.is_overdue(worker):
                return
            with contextlib.suppress(QuorateError):
                await self._store(author, worker)
        await asyncio.sleep(RETRY_SECONDS)

    async def _reaches_any(self, workers: list[str]) -> bool:
        for worker in workers:
            if await self._pings.answers(worker):
                return True
        return False

    async def _store(self, author: str, worker: str) -> None:
        if (session := self._get_session()) is None:
            return
        conditions = op.exists(WORKERS + worker), op.missing(STALL_MARKS + worker), op.missing(STALL_MARKS + author)
        write = op.put(STALL_MARKS + worker, author.encode(), owned=True)
        if await commit_with_reserve(self._client.transaction().when(*conditions).then(write), session=session):
            _log.info("the worker %s does not answer, so others dispatch its queues for %g s", worker, MARK_SECONDS)

    def follow_table(self) -> None:
        """Plan the removal of this author's marks. The table also shows those whose writes had an unknown outcome."""
        own = [worker for worker, author in self._table.stall_marks.items() if author == self._worker_name()]
        for worker in [worker for worker in self._removals if worker not in own]:
            self._removals.pop(worker).cancel()
        for worker in own:
            if worker not in self._removals:
                self._removals[worker] = self._tasks.start(self._remove_later(worker))

    async def _remove_later(self, worker: str) -> None:
        key, deadline = STALL_MARKS + worker, time.monotonic() + MARK_SECONDS
        while worker in self._table.workers and (seconds := deadline - time.monotonic()) > 0:
            await self._watcher.change(seconds)
        while True:  # until follow_table() finds that the mark is gone
            if_own = self._client.transaction().when(op.value(key) == self._worker_name().encode())
            with contextlib.suppress(QuorateError):
                await if_own.then(op.delete(key)).commit(session=self._get_session())
            await asyncio.sleep(RETRY_SECONDS)
