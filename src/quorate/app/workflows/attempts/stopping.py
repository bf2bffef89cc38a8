"""Decides how long a stopping worker waits for its attempts."""

from __future__ import annotations

import asyncio
import time
from typing import Final, final

from quorate.app.workflows.attempts.engine import FINISH_POLL_SECONDS, Engine

__all__ = ["UnfinishedAttempts"]

REJOIN_SECONDS: Final = 2.0
"""How long a stopping worker without peers keeps a result. A peer that has lost its session is back within this."""


@final
class UnfinishedAttempts:
    """The attempts of an engine, as the :class:`UnfinishedWork` of its worker's membership."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    @property
    def keeps_attempts(self) -> bool:
        """See :class:`UnfinishedWork`."""
        engine = self._engine
        return engine.waits_for_attempts and bool(engine.detached.attempts or engine.detached.holding_runs)

    @property
    def lacks_owners(self) -> bool:
        """See :class:`UnfinishedWork`."""
        return not all(map(self._engine.has_owner, self._engine.detached.list_doubts()))

    async def finish(self, deadline: float) -> None:
        """Wait until the running steps have ended and their results are stored, or until the deadline."""
        engine, had_peers_at = self._engine, time.monotonic()
        while engine.waits_for_attempts and engine.is_alive() and time.monotonic() < deadline:
            detached, has_peers = engine.detached.attempts.values(), len(engine.table.workers) > 1
            if has_peers or engine.absences.describe():
                had_peers_at = time.monotonic()
            # A detached attempt is one whose run is elsewhere. If there are other workers, or one may be rejoining,
            # wait until the run's owner has fetched the result. Do so too if this worker owns the run, but cannot
            # load it yet. Otherwise wait only while the attempt runs, because a worker may join and fetch the result.
            expects_peer = time.monotonic() < had_peers_at + REJOIN_SECONDS
            must_wait = any(expects_peer or not attempt.task.done() for attempt in detached) or any(
                origin.runner.process and engine.has_owner(origin) for origin in engine.detached.origins.values()
            )
            # A run that has just moved here may have an attempt in another worker that is stopping too. That worker
            # waits for its result to be fetched, so wait until the run is loaded here and has asked for it.
            may_collect = has_peers and self._is_loading_runs()
            is_busy = engine.detached.tokens_to_forget or any(run.has_attempts for run in engine.busy)
            if not (must_wait or may_collect or is_busy):
                return
            await asyncio.sleep(FINISH_POLL_SECONDS)

    def _is_loading_runs(self) -> bool:
        """Return whether runs that have work to do are still being found or loaded."""
        scheduler = self._engine.dispatcher.scheduler
        return scheduler.is_reading or any(
            item.entry_kind == "reminder" and item.owned.definition.is_workflow and not item.owned.closing
            for item in scheduler.items.values()
            if item.state in ("queued", "starting", "running")
        )
