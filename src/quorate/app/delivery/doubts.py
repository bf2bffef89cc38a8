"""Finds out whether commits with an unknown outcome were stored, without waiting for the next call of their keys.

Such a commit may still reach the store later, so a read that finds none of its messages or reminders proves nothing.
Loading the key rewrites its head, which *fences* the commit: the store can no longer accept it. ``state/key.py`` then
reports the key's stored work again.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from typing import Final, final

from quorate.app.model.retry import backoff
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.tasks import Tasks

__all__ = ["Doubts"]

FENCES_AT_ONCE: Final = 64
"""How many keys are loaded concurrently."""
PAUSE_SECONDS: Final = 0.1
PAUSE_SECONDS_MAX: Final = 5.0
"""The longest pause between two rounds of loading the keys. The pause doubles after each round with a failure."""

_log = logging.getLogger("quorate.app")


@final
class Doubts:
    """One worker's keys that have a commit with an unknown outcome.

    A key stays here until its slot closes, or until it is *fenced*: loaded again, so that the store can no longer
    accept that commit.
    """

    def __init__(self, tasks: Tasks) -> None:
        self.is_idle = True
        """Whether there is nothing to wait for: no key is left to fence, or a fence of the last round has failed."""
        self._tasks = tasks
        self._waiting: dict[tuple[OwnedSlot, bytes], None] = {}
        self._is_running = False

    def add(self, owned: OwnedSlot, key: bytes) -> None:
        """Load a key in the background, so that its commit with an unknown outcome can no longer be stored."""
        self._waiting[owned, key] = None
        if not self._is_running:
            self._is_running, self.is_idle = True, False
            self._tasks.start(self._fence_all())

    async def _fence_all(self) -> None:
        failures = 0
        while self._waiting:
            await asyncio.sleep(backoff(failures + 1, PAUSE_SECONDS, PAUSE_SECONDS_MAX))
            left, has_failed = len(self._waiting), False
            while left > 0:
                keys = list(itertools.islice(self._waiting, min(left, FENCES_AT_ONCE)))
                is_settled = await asyncio.gather(*itertools.starmap(self._fence, keys))
                has_failed |= not all(is_settled)
                # If all have failed, the store is down, so end the round.
                left = left - len(keys) if any(is_settled) else 0
            failures, self.is_idle = failures + 1 if has_failed else 0, has_failed
        self._is_running, self.is_idle = False, True

    async def _fence(self, owned: OwnedSlot, key: bytes) -> bool:
        """Load one key, so that the store can no longer accept its commit with an unknown outcome.

        Returns False if loading failed. The key then goes to the end of the queue.
        """
        del self._waiting[owned, key]
        # Skip a closing slot. When its next owner takes it, the store refuses all older commits of the slot.
        if owned.closing or key not in owned.state.doubts:
            return True
        try:
            with contextlib.closing(owned.open(key)) as state:
                await state.load()
        except Exception as error:  # a custom store may raise anything, and health reports the outage
            _log.debug("cannot settle a commit of %s yet: %s", owned.describe(key), error)
            self._waiting[owned, key] = None
            return False
        return True
