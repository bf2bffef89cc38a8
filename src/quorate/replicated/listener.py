"""Calls a callback of ``replica.on_change()``."""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Awaitable, Callable
from typing import Any, final

from quorate.client.callbacks import await_fully
from quorate.recipes.context import Notifier
from quorate.replicated.follower import Follower

__all__ = ["Listener"]


@final
class Listener:
    """Passes the latest index to a callback. At most one call is queued, however slow the callback is."""

    def __init__(self, follower: Follower, notifier: Notifier, callback: Callable[[int], Any]) -> None:
        self._follower = follower
        self._notify = notifier.in_order()
        self._callback = callback
        self._reported = follower.position.index
        self._queued_by: int | None = None  # a process id, because a forked child does not inherit the queued call

    def __call__(self) -> None:
        if self._follower.position.index > self._reported and self._queued_by != os.getpid():
            self._queued_by = os.getpid()
            self._notify(self._report)

    def _report(self) -> Any:
        self._queued_by = None
        index = self._follower.position.index
        if index <= self._reported or self not in self._follower.listeners:
            return None
        self._reported = index
        result = self._callback(index)
        if not inspect.isawaitable(result):
            return result
        self._queued_by = os.getpid()  # a coroutine runs as a task, and the next call has to wait for its end
        return self._finish(result)

    async def _finish(self, result: Awaitable[Any]) -> None:
        try:
            await await_fully(result)
        finally:
            self._queued_by = None
            self()

    def remove(self) -> None:
        with contextlib.suppress(ValueError):
            self._follower.listeners.remove(self)
