"""Callbacks whose end a flow waits for, one at a time: in a thread of their own, or as a task of the event loop."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from typing import Any, Protocol, final

from quorate.backends.reply import Reply
from quorate.client.callbacks import CallbackThread, await_fully, refuse_unfinished

__all__ = ["Caller", "TaskCaller", "ThreadCaller"]

_log = logging.getLogger("quorate.recipes")


class Caller(Protocol):
    """Calls the callbacks of one owner. Any thread may use it."""

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any) -> Reply[bool]:
        """Begin a call. The reply at its end is False if it failed, which is logged with ``name``."""

    def cancel(self) -> None:
        """Cancel the current call, if it is a coroutine."""

    def is_inside(self) -> bool:
        """Return whether the current call itself asks."""

    def is_closed(self) -> bool:
        """Return whether no callback can be called any more."""


@final
class ThreadCaller:
    """A :class:`Caller` for threads."""

    def __init__(self) -> None:
        self._thread: int | None = None

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any) -> Reply[bool]:
        """See :class:`Caller`."""
        ended: Reply[bool] = Reply()

        def call() -> None:
            self._thread, succeeded = threading.get_ident(), False
            try:
                refuse_unfinished(callback(*arguments))
                succeeded = True
            except Exception:
                _log.exception("%s raised an exception", name)
            finally:
                self._thread = None
                ended.set(succeeded)

        CallbackThread().call(call)
        return ended

    def cancel(self) -> None:
        """Do nothing: a thread cannot be canceled."""

    def is_inside(self) -> bool:
        """See :class:`Caller`."""
        return self._thread == threading.get_ident()

    def is_closed(self) -> bool:
        """See :class:`Caller`."""
        return False


@final
class TaskCaller:
    """A :class:`Caller` for the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[bool] | None = None

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any) -> Reply[bool]:
        """See :class:`Caller`."""
        ended: Reply[bool] = Reply()

        async def call() -> bool:
            self._task = asyncio.current_task()  # an eager task runs before create_task() returns
            try:
                await await_fully(callback(*arguments))
            except Exception:
                _log.exception("%s raised an exception", name)
                return False
            return True

        def begin() -> None:
            self._task = self._loop.create_task(call())
            self._task.add_done_callback(
                lambda task: ended.set(not task.cancelled() and task.exception() is None and task.result())
            )

        if not self._soon(begin):
            ended.set(False)
        return ended

    def cancel(self) -> None:
        """See :class:`Caller`. The task takes its first step before, so the callback is always called."""
        self._soon(lambda: self._task and self._loop.call_soon(self._task.cancel))

    def is_inside(self) -> bool:
        """See :class:`Caller`."""
        return self._task is not None and self._task is asyncio.current_task(self._loop)

    def is_closed(self) -> bool:
        """See :class:`Caller`."""
        return self._loop.is_closed()

    def _soon(self, call: Callable[[], object]) -> bool:
        try:
            self._loop.call_soon_threadsafe(call)
        except RuntimeError:  # the loop is closed
            return False
        return True
