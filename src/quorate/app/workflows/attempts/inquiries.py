"""Asks the owners of runs whether they still want this worker's detached attempts, and drops the unwanted attempts.

Normally an owner tells the worker to forget an attempt. It cannot do so while the worker has no session, or if it has
never heard of the attempt. An owner may also die after it has stored the result, and before it has told the worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Final, final

from quorate.app.common.batches import in_batches
from quorate.app.workflows.attempts.detached import Interest, Origin
from quorate.app.workflows.attempts.engine import Engine
from quorate.errors import QuorateError

__all__ = ["Inquiries"]

PAUSE_SECONDS: Final = 0.5
REQUEST_SECONDS: Final = 5.0
REQUESTS_MAX: Final = 64
"""How many requests are in flight at a time."""


@final
class Inquiries:
    """Resolves the attempts in doubt. Call :meth:`ask_owners` whenever ``engine.detached.has_new_doubts`` is set."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._detached = engine, engine.detached

    async def ask_owners(self) -> float:
        """Ask about each attempt that is in doubt. Returns the seconds until the next round."""
        engine, detached = self._engine, self._detached
        if engine.is_stopping:  # each kept result delays the stop, so ask whether it is still wanted
            for token, attempt in detached.attempts.items():
                if attempt.task.done():
                    detached.doubt(token)
        detached.has_new_doubts.clear()
        origins = [origin for origin in detached.list_doubts() if engine.has_owner(origin)] if engine.is_alive() else []
        for batch in in_batches(origins, REQUESTS_MAX):
            await asyncio.gather(*map(self._settle, batch))
        return PAUSE_SECONDS if engine.is_stopping or detached.list_doubts() else math.inf

    async def _settle(self, origin: Origin) -> None:
        detached, lost_sessions = self._detached, self._detached.lost_sessions
        with contextlib.suppress(QuorateError):
            interest = await self._ask(origin)
            if interest == "unwanted":
                detached.forget(origin.runner.token)
            elif interest == "awaited" and detached.lost_sessions == lost_sessions:
                detached.confirm(origin.runner.token)

    async def _ask(self, origin: Origin) -> Interest:
        if not origin.runner.process:  # this attempt ends with its session
            return "awaited"
        definition = self._engine.definitions[origin.workflow]
        run = self._engine.caller.reference(definition, origin.key, definition.slot_of(origin.key), REQUEST_SECONDS)
        interest: Interest = await run.interest_in(origin.step, origin.runner.token, origin.holder)
        return interest
