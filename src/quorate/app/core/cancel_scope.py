"""Lets a callback end the wait of an asyncio task. This costs far less than a second task with ``asyncio.wait``."""

from __future__ import annotations

import asyncio
from typing import Any, final

__all__ = ["CancelScope"]


@final
class CancelScope:
    """A ``with`` block that :meth:`cancel` ends silently. It can be entered again afterward."""

    __slots__ = ("_is_canceled", "_task")

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = None
        self._is_canceled = False

    def cancel(self) -> None:
        """End the block, if a task is waiting in it."""
        if self._task is not None and not self._is_canceled:
            self._is_canceled = True
            self._task.cancel()

    def __enter__(self) -> None:
        self._task, self._is_canceled = asyncio.current_task(), False

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        task, self._task = self._task, None
        if task is None or not self._is_canceled:
            return False
        if task.uncancel():
            return False
        return isinstance(error, asyncio.CancelledError)
