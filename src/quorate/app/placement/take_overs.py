"""Lets the hand-overs that reach a worker at about the same time share their transactions.

A worker that joins gets a few slots from each of the others. Except on Quorate's nodes, its session commits one
transaction at a time, and every process of the app reads each commit. Separate transactions would cost the square of
the number of workers, and the last ones would time out in the session's queue.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, final

from quorate.app.core.records.slots import SlotId
from quorate.client.capabilities import QUORATE, Capabilities

__all__ = ["ReplaceClaims", "share_transactions"]

WAIT_SECONDS: Final = 3.0
"""How long a group waits for the previous one, which may be retrying a claim that the service refuses."""

type ReplaceClaims = Callable[[dict[SlotId, int]], Awaitable[None]]
"""Replaces the claims that have these epochs with claims of this worker."""


def share_transactions(replace: ReplaceClaims, service: Capabilities) -> ReplaceClaims:
    """Return a function like ``replace``. Calls that arrive while an earlier call runs are merged into the next one."""
    return replace if service.service == QUORATE.service else _Groups(replace).replace


@final
class _Groups:
    """The first caller of each group replaces the claims of the whole group."""

    def __init__(self, replace: ReplaceClaims) -> None:
        self._replace = replace
        self._gathered: dict[SlotId, int] | None = None
        """The epochs of the latest group, until it begins."""
        self._ended = asyncio.Event()
        """Set when the latest group has ended."""
        self._ended.set()

    async def replace(self, epochs: dict[SlotId, int]) -> None:
        if self._gathered is not None:
            self._gathered.update(epochs)
            await self._ended.wait()
            return
        previous_ended = self._ended
        ended = self._ended = asyncio.Event()
        try:
            await self._replace(epochs if previous_ended.is_set() else await self._gather(epochs, previous_ended))
        finally:
            ended.set()

    async def _gather(self, epochs: dict[SlotId, int], previous_ended: asyncio.Event) -> dict[SlotId, int]:
        gathered = self._gathered = dict(epochs)
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(previous_ended.wait(), WAIT_SECONDS)
        finally:
            self._gathered = None
        return gathered
