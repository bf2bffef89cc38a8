"""Callbacks whose end a flow waits for, one at a time: in a thread of their own, or as a task of the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import queue
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import ContextVar
from enum import Enum
from typing import Any, Final, Protocol, final

from quorate._process.inherited import DaemonThread
from quorate.backends.reply import Reply
from quorate.client.callbacks import CallbackThread, await_fully, refuse_unfinished
from quorate.client.flow import Flow, run
from quorate.client.runner import AsyncRunner

__all__ = ["Caller", "Outcome", "TaskCaller", "ThreadCaller"]

_log = logging.getLogger("quorate.recipes")


class Outcome(Enum):
    """How a call has ended."""

    RETURNED = "returned"
    RAISED = "raised"
    UNFINISHED = "unfinished"  # its task was canceled, or its event loop closed


_current_call: Final[ContextVar[Reply[Outcome] | None]] = ContextVar("quorate_current_call", default=None)
"""Tasks inherit it, so ``wait_for(candidate.close(), 5)`` counts as a part of the callback that awaits it."""


class Caller(Protocol):
    """Calls the callbacks of one owner. Any thread may use it. The defaults are for a caller without an event loop."""

    can_await: bool = False

    def open(self, retire: Callable[[], Flow[None]], patience: float) -> None:
        """Run ``retire()`` when the event loop shuts down. A vital call then has ``patience`` seconds to return."""
        return

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any, is_vital: bool = False) -> Reply[Outcome]:
        """Begin a call. A failure is logged with ``name``.

        A vital call follows each other one, and is made even if the event loop or the program ends.
        """

    def cancel(self) -> None:
        """Cancel the current call, if it is a coroutine."""
        return

    def is_inside(self) -> bool:
        """Return whether the current call itself asks."""

    def check_closed(self) -> bool:
        """Return whether the event loop is closed. If so, end the call that it has left unfinished."""
        return False

    def run_at_exit(self, flow: Flow[None]) -> None:
        """Run a flow that waits for callbacks, at the end of the interpreter."""
        run(flow)

    def close(self) -> None:
        """Undo :meth:`open`."""
        return


@final
class ThreadCaller(Caller):
    """A :class:`Caller` for threads."""

    def __init__(self) -> None:
        self._thread: int | None = None
        self._reserve: queue.SimpleQueue[Callable[[], None]] | None = None  # of a thread that waits for the vital call

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any, is_vital: bool = False) -> Reply[Outcome]:
        """See :class:`Caller`."""
        ended: Reply[Outcome] = Reply()

        def call() -> None:
            self._thread, outcome = threading.get_ident(), Outcome.RAISED
            try:
                refuse_unfinished(callback(*arguments))
                outcome = Outcome.RETURNED
            except Exception:
                _log.exception("%s raised an exception", name)
            finally:
                self._thread = None
                ended.set(outcome)

        reserve, self._reserve = self._reserve, None if is_vital else _reserve_thread()
        _call_in_thread(call, reserve)
        return ended

    def is_inside(self) -> bool:
        """See :class:`Caller`."""
        return self._thread == threading.get_ident()


def _reserve_thread() -> queue.SimpleQueue[Callable[[], None]] | None:
    """Start a thread for one later call, which must be made even if no thread can start by then."""
    calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    try:
        DaemonThread(lambda: calls.get()(), "quorate-callback").start()
    except RuntimeError:  # no more threads
        return None
    return calls


def _call_in_thread(call: Callable[[], None], reserve: queue.SimpleQueue[Callable[[], None]] | None) -> None:
    if reserve is None:
        CallbackThread().call(call)
    else:
        reserve.put(call)


@final
class _CallTask(asyncio.Task[Outcome]):
    """A task that gets ``patience`` more seconds when `asyncio.run` cancels all tasks at its end."""

    def __init__(self, call: Coroutine[Any, Any, Outcome], on_shutdown: Callable[[], object], patience: float) -> None:
        super().__init__(call)
        self._on_shutdown = on_shutdown
        self._patience = patience
        self._was_interrupted = False

    def cancel(self, msg: Any = None) -> bool:
        self._was_interrupted = True  # also by a shutdown, which cancels the tasks that the callback awaits
        loop = self.get_loop()
        if not loop.is_running():  # a timeout in the callback cancels while the loop runs
            self._on_shutdown()
            loop.call_later(self._patience, self.cancel, msg)
            return not self.done()
        return super().cancel(msg)

    def outcome(self) -> Outcome:
        if self.cancelled():  # also if the callback has awaited a task that it had canceled
            return Outcome.UNFINISHED if self._was_interrupted else Outcome.RAISED
        return self.result() if self.exception() is None else Outcome.RAISED


@final
class TaskCaller(Caller):
    """A :class:`Caller` for the running event loop."""

    can_await = True

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: _CallTask | None = None
        self._call: Reply[Outcome] | None = None  # the end of the latest call
        self._call_in_loop: Reply[Outcome] | None = None  # the same, unless the loop was closed before
        self._reserve: queue.SimpleQueue[Callable[[], None]] | None = None  # in case the loop is closed at the exit
        self._is_open = False

    def open(self, retire: Callable[[], Flow[None]], patience: float) -> None:
        """See :class:`Caller`.

        An event loop has no hook for its shutdown, but it then closes its asynchronous generators and waits for them.
        A task in that role would block a program that waits for all of its tasks.
        """

        async def watch_shutdown() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                if self._is_open and self._loop.is_running():
                    await _run_in_loop(retire())

        self._retire, self._patience, self._is_open = retire, patience, True
        self._watcher = watch_shutdown()
        self._advance_watcher()

    def _advance_watcher(self) -> None:
        if not self._watcher.ag_running:  # type: ignore[attr-defined]
            with contextlib.suppress(StopIteration, StopAsyncIteration):
                self._watcher.asend(None).send(None)

    def start(self, name: str, callback: Callable[..., Any], *arguments: Any, is_vital: bool = False) -> Reply[Outcome]:
        """See :class:`Caller`."""
        ended: Reply[Outcome] = Reply()
        self._call = ended

        async def call() -> Outcome:
            _current_call.set(ended)
            try:
                await await_fully(callback(*arguments))
            except Exception:
                _log.exception("%s raised an exception", name)
                return Outcome.RAISED
            return Outcome.RETURNED

        def begin() -> None:
            task = self._task = _CallTask(call(), self._retire, self._patience if is_vital else 0.0)
            task.add_done_callback(lambda _: ended.set(task.outcome()))

        def call_in_new_loop() -> None:
            try:
                if asyncio.run(call()) is Outcome.RETURNED:
                    ended.set(Outcome.RETURNED)
            finally:
                ended.set(Outcome.UNFINISHED)  # it may have needed the closed loop

        reserve, self._reserve = self._reserve, None if is_vital else _reserve_thread()
        if self._soon(begin):
            self._call_in_loop = ended
            if reserve is not None:
                reserve.put(lambda: None)  # ends its thread
        elif is_vital:
            _call_in_thread(call_in_new_loop, reserve)
        else:
            ended.set(Outcome.UNFINISHED)
        return ended

    def cancel(self) -> None:
        """See :class:`Caller`. The task takes its first step before, so the callback is always called."""
        self._soon(lambda: self._task and self._loop.call_soon(self._task.cancel))

    def is_inside(self) -> bool:
        """See :class:`Caller`."""
        call = _current_call.get()
        if call is None or call is not self._call or call.done:
            return False
        # The reply is settled one iteration of the loop after the end of the task.
        return self._loop.is_closed() or (self._task is not None and not self._task.done())

    def check_closed(self) -> bool:
        """See :class:`Caller`."""
        is_closed = self._loop.is_closed()
        if is_closed and self._call_in_loop is not None:
            self._call_in_loop.set(Outcome.UNFINISHED)
        return is_closed

    def run_at_exit(self, flow: Flow[None]) -> None:
        """See :class:`Caller`. A loop that was only stopped runs once more."""
        if self._loop.is_closed() or self._loop.is_running():
            run(flow)
        else:
            self._loop.run_until_complete(_run_in_loop(flow))

    def close(self) -> None:
        """See :class:`Caller`."""
        self._is_open = False
        self._soon(self._advance_watcher)

    def _soon(self, call: Callable[[], object]) -> bool:
        try:
            self._loop.call_soon_threadsafe(call)
        except RuntimeError:  # the loop is closed
            return False
        return True


async def _run_in_loop(flow: Flow[None]) -> None:
    with contextlib.closing(AsyncRunner()) as runner:  # the client's own runner may be closed meanwhile
        await runner.run(flow)
