"""Callbacks of users, called in separate threads.

A callback may sleep, wait for a lock, or take a lock of the cluster. So it never runs in the thread that receives
events, and the callbacks of one owner never wait for those of another.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import queue
from collections.abc import Callable
from typing import Any, final

from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate.client.reporting.exits import hide_locals_in_record
from quorate.engine.shutdown import is_over
from quorate.engine.slot import Slot

__all__ = ["CallbackThread", "await_fully", "refuse_unfinished"]

_log = logging.getLogger("quorate.client")
_log.addFilter(hide_locals_in_record)  # for all modules that use this logger


def refuse_unfinished(result: object, advice: str = "use quorate.aio, or pass a plain function") -> None:
    """Raise TypeError if a user's function has returned an awaitable or a generator instead of doing its work."""
    if inspect.isasyncgen(result) or inspect.isgenerator(result):
        raise TypeError(f"{result.__qualname__}() yields values, so its code has not run: use `return` instead")
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        name = getattr(result, "__qualname__", type(result).__name__)
        raise TypeError(f"nobody awaits the result of {name}(): {advice}")


async def await_fully(result: Any) -> Any:
    """Await the result of a user's function for as long as it is awaitable. Raises TypeError for a generator."""
    while inspect.isawaitable(result):
        result = await result
    refuse_unfinished(result)
    return result


@final
class CallbackThread:
    """Calls callbacks one after the other, in a thread that exists only while there is something to call.

    The thread waits ``linger`` seconds for further calls, because starting another one would delay them. All threads
    and signal handlers may use :meth:`call`, which does not wait for the callback.
    """

    __slots__ = ("_calls", "_idle", "_linger", "_process")

    def __init__(self, linger: float = 0.0) -> None:
        self._linger = linger
        self._begin()

    def _begin(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[..., Any], tuple[Any, ...]]] = queue.SimpleQueue()
        self._idle = Slot(True)  # filled while no thread works; a new thread takes it, as Ctrl-C could stop a caller
        self._process = os.getpid()

    def call(self, callback: Callable[..., Any], *arguments: Any) -> None:
        """Call ``callback(*arguments)`` after the earlier calls. An exception is logged."""
        if self._process != os.getpid():
            self._begin()  # a forked child has none of its parent's threads
        self._calls.put((callback, arguments))
        if not self._idle:
            return
        if is_over():  # a new thread would not run while the interpreter ends
            self._work(0.0)
            return
        try:
            DaemonThread(lambda: self._work(self._linger), "quorate-callback").start()
        except RuntimeError:  # no more threads, or the interpreter is ending
            self._work(0.0)

    def _work(self, linger: float) -> None:
        process, calls = self._process, self._calls
        if not self._idle.take():
            return
        while True:
            try:
                callback, arguments = calls.get(timeout=max(linger, 0))
            except queue.Empty:
                rest_if_forked(process)
                self._idle.put(True)
                # A call may have been added before this thread announced its end.
                if calls.empty() or not self._idle.take():
                    return
            else:
                rest_if_forked(process)
                self._call(callback, arguments)
                del callback, arguments  # so that they can be collected while the thread waits

    def _call(self, callback: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        try:
            result = callback(*arguments)
            if not asyncio.isfuture(result):  # a task runs without being awaited
                refuse_unfinished(result)
        except Exception:
            _log.exception("a callback raised an exception when called with %r", arguments)
