"""Decides how long a stopping worker waits for its attempts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, final

from quorate.app.delivery.scheduler import Scheduler
from quorate.app.placement.absences import Absences
from quorate.app.placement.table import Table
from quorate.app.tasks.engine import TaskEngine
from quorate.app.workflows.attempts.detached import DetachedAttempts, Origin

__all__ = ["UnfinishedAttempts"]

FINISH_POLL_SECONDS: Final = 0.02
REJOIN_SECONDS: Final = 2.0
"""How long a stopping worker without peers keeps a result. A peer that has lost its session is back within this."""


@final
class UnfinishedAttempts:
    """The attempts of a worker, as the :class:`UnfinishedWork` of its membership. ``drivers`` are its busy runs."""

    def __init__(
        self, detached: DetachedAttempts, drivers: Iterable[Any], tasks: TaskEngine | None, table: Table,
        absences: Absences, scheduler: Scheduler, *, has_session: Callable[[], bool],
        has_owner: Callable[[Origin], bool], may_wait: Callable[[], bool],
    ) -> None:  # fmt: skip
        self._detached, self._drivers, self._tasks = detached, drivers, tasks
        self._table, self._absences = table, absences
        self._scheduler = scheduler
        self._has_session, self._has_owner, self._may_wait = has_session, has_owner, may_wait

    @property
    def keeps_attempts(self) -> bool:
        """See :class:`UnfinishedWork`."""
        has_tasks = self._tasks is not None and self._tasks.executor.attempts
        return self._may_wait() and bool(self._detached.attempts or self._detached.holding_runs or has_tasks)

    @property
    def lacks_owners(self) -> bool:
        """See :class:`UnfinishedWork`."""
        return not all(map(self._has_owner, self._detached.list_doubts()))

    async def finish(self, deadline: float) -> None:
        """Wait until the running steps and tasks have ended and their results are stored, or until the deadline."""
        await self._wait(deadline)
        if self._tasks is not None and self._has_session():
            await self._tasks.give_back_unfinished()

    async def _wait(self, deadline: float) -> None:
        had_peers_at = time.monotonic()
        while self._may_wait() and self._has_session() and time.monotonic() < deadline:
            detached, has_peers = self._detached.attempts.values(), len(self._table.workers) > 1
            if has_peers or self._absences.describe():
                had_peers_at = time.monotonic()
            # A detached attempt is one whose run is elsewhere. If there are other workers, or one may be rejoining,
            # wait until the run's owner has fetched the result. Do so too if this worker owns the run, but cannot
            # load it yet. Otherwise wait only while the attempt runs, because a worker may join and fetch the result.
            expects_peer = time.monotonic() < had_peers_at + REJOIN_SECONDS
            must_wait = any(expects_peer or not attempt.task.done() for attempt in detached) or any(
                origin.runner.process and self._has_owner(origin) for origin in self._detached.origins.values()
            )
            # A run that has just moved here may have an attempt in another worker that is stopping too. That worker
            # waits for its result to be fetched, so wait until the run is loaded here and has asked for it.
            may_collect = has_peers and self._is_loading_runs()
            is_busy = self._detached.tokens_to_forget or any(run.has_attempts for run in self._drivers)
            if not (must_wait or may_collect or is_busy or (self._tasks is not None and self._tasks.has_attempts)):
                return
            await asyncio.sleep(FINISH_POLL_SECONDS)

    def _is_loading_runs(self) -> bool:
        """Return whether runs that have work to do are still being found or loaded."""
        scheduler = self._scheduler
        return scheduler.is_reading or any(
            item.entry_kind == "reminder" and item.owned.definition.is_workflow and not item.owned.closing
            for item in scheduler.items.values()
            if item.state in ("queued", "starting", "running")
        )
