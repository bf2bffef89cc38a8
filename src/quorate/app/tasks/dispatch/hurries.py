"""Keeps owners from holding the starts of a task while a request waits for one of its runs; see ``held_starts.py``.

A burst of quick tasks is relayed at the pace of the workers, and each task begins as soon as it has a run. A cancel has
to wait for that run, so it would always come too late. Therefore a cancel or a status that finds no run *hurries* the
task: all its owners store their starts in the backlog, until the rows that were enqueued earlier are gone. The
rows of an outbox are not seen here, so a caller that waits for those repeats its request.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final, final

from quorate.app.placement.table import Table
from quorate.app.runtime.tasks import Tasks
from quorate.app.tasks.dispatch.messages import Nudge
from quorate.app.tasks.dispatch.messenger import Messenger
from quorate.app.workflows.attempts.admission import StartWaiter
from quorate.errors import QuorateError

__all__ = ["Hurries"]

NUDGE_SECONDS: Final = 0.25
"""How often the owners are told, while earlier rows remain."""
HURRY_SECONDS: Final = 1.0
"""How long an owner holds no start of a task after it was told."""


@final
class Hurries:
    """The hurried tasks of one worker."""

    def __init__(self, tasks: Tasks, table: Table, messenger: Messenger, pending: StartWaiter) -> None:
        self._tasks, self._table, self._messenger, self._pending = tasks, table, messenger, pending
        self._has_new_request: dict[str, bool] = {}
        """The tasks that this worker hurries, each with whether a request has come since its rows were last read."""
        self._hurried_until: dict[str, float] = {}

    def is_hurried(self, task: str) -> bool:
        """Return whether this worker must not hold the starts of a task."""
        return time.monotonic() < self._hurried_until.get(task, -math.inf)

    def note_nudge(self, task: str) -> None:
        """Count a task as hurried, because a worker has said so."""
        self._hurried_until[task] = time.monotonic() + HURRY_SECONDS

    def hurry(self, queue: str, task: str) -> None:
        """Hurry a task until the rows that it has now are gone."""
        is_under_way, self._has_new_request[task] = task in self._has_new_request, True
        if not is_under_way:
            self._tasks.start(self._nudge_while_rows_remain(task, Nudge(queue, [], task)))

    async def _nudge_while_rows_remain(self, task: str, nudge: Nudge) -> None:
        revision, has_rows = None, False
        with contextlib.suppress(QuorateError):  # the request that waits for its run meets this error too
            while has_rows or self._has_new_request[task]:
                if self._has_new_request[task]:
                    revision, self._has_new_request[task] = None, False
                for owner in dict.fromkeys(claim.worker for claim in self._table.claims.get(task, {}).values()):
                    self._tasks.start(self._send(owner, nudge))
                await asyncio.sleep(NUDGE_SECONDS)
                result = await self._pending.wait(task, b"", lambda: False, 0.0, revision)  # no run has that key
                revision, has_rows = result.revision, result.state == "pending"
        del self._has_new_request[task]

    async def _send(self, owner: str, nudge: Nudge) -> None:
        with contextlib.suppress(QuorateError):  # it is repeated
            await self._messenger.ask(owner, nudge, None)
