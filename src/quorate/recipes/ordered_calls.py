"""Callbacks that have an order: they never overlap, and a slow one does not let calls pile up without a limit.

For threads, :class:`~quorate.client.callbacks.CallbackThread` keeps the order.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias, final

from quorate.engine.slot import Turn

__all__ = ["Arguments", "Backlog", "TaskSequence", "merge_changes"]

Arguments: TypeAlias = tuple[Any, ...]

BACKLOG_MAX: Final = 100
"""Calls that may wait for one callback. Each keeps its arguments alive, which may be whole rings."""
CANCELED_SECONDS: Final = 0.1
"""The pause after a canceled callback. A loop that shuts down cancels its tasks, and must not get new ones."""


def merge_changes(earlier: Arguments, later: Arguments) -> Arguments:
    """Return one ``(old, new)`` for two that follow each other.

    >>> merge_changes((1, 2), (2, 3))
    (1, 3)
    """
    return earlier[0], later[1]


@final
class Backlog:
    """The calls that wait for one callback. Calling this object adds one, from any thread.

    ``notify`` is the result of :meth:`Notifier.in_order`. If the backlog is full, ``merge(earlier, later)`` returns the
    arguments of one call that replaces the last two. By default those are the later ones.
    """

    def __init__(
        self,
        notify: Callable[..., None],
        callback: Callable[..., Any],
        merge: Callable[[Arguments, Arguments], Arguments] = lambda earlier, later: later,
    ) -> None:
        self._notify = notify
        self._callback = callback
        self._merge = merge
        self._turn = Turn()
        self._waiting: deque[Arguments] = deque()
        self._process = os.getpid()

    def __call__(self, *arguments: Any) -> None:
        with self._turn.taken():
            if self._process != os.getpid():  # the parent makes the calls that waited at the fork
                self._waiting, self._process = deque(), os.getpid()
            if len(self._waiting) >= BACKLOG_MAX:
                self._waiting[-1] = self._merge(self._waiting[-1], arguments)
                return
            self._waiting.append(arguments)
        self._notify(self._call_oldest)

    def _call_oldest(self) -> Any:
        with self._turn.taken():
            arguments = self._waiting.popleft()
        return self._callback(*arguments)


@final
class TaskSequence:
    """Calls callbacks in an event loop, each after the awaitable of the one before has ended.

    ``start`` calls a callback, and returns the future of its end, or None if it has ended. Only the thread of the event
    loop may call :meth:`add`.
    """

    def __init__(self, start: Callable[[Callable[..., Any], Arguments], asyncio.Future[Any] | None]) -> None:
        self._start = start
        self._waiting: Final[deque[tuple[Callable[..., Any], Arguments]]] = deque()
        self._busy_loop: asyncio.AbstractEventLoop | None = None  # a closed one never ends its callback

    def add(self, callback: Callable[..., Any], arguments: Arguments) -> None:
        """Call ``callback(*arguments)`` after the earlier calls."""
        self._waiting.append((callback, arguments))
        if self._busy_loop is None or self._busy_loop.is_closed():
            self._continue()

    def _continue(self) -> None:
        self._busy_loop = None
        while self._waiting:
            running = self._start(*self._waiting.popleft())
            if running is not None:
                self._busy_loop = running.get_loop()
                running.add_done_callback(self._ended)
                return

    def _ended(self, running: asyncio.Future[Any]) -> None:
        if running.cancelled():
            running.get_loop().call_later(CANCELED_SECONDS, self._continue)
        else:
            self._continue()
