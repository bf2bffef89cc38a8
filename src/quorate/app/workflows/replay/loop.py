"""The event loop of one run. It has no I/O and no real clock, so it behaves the same way in each replay.

Tasks, futures, ``gather``, ``wait``, ``TaskGroup``, locks and queues of asyncio work in it as they do anywhere.
``core/runs/loop.pxi`` runs its callbacks.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from typing import Any, Final, TypeAlias, final

from quorate.app.core._core import BaseRunLoop, Step
from quorate.app.core.asyncio_internals import awaited_by
from quorate.app.values.exceptions import members_of
from quorate.errors import Canceled

__all__ = ["RunLoop", "RunTask", "Watcher", "creator_of", "is_cancellation"]

_IO_METHODS: Final = (
    "add_reader", "add_writer", "create_connection", "create_datagram_endpoint", "create_server",
    "create_unix_connection", "getaddrinfo", "getnameinfo", "run_in_executor", "sock_accept", "sock_connect",
    "sock_recv", "sock_recv_into", "sock_sendall", "subprocess_exec", "subprocess_shell",
)  # fmt: skip

Watcher: TypeAlias = Callable[[asyncio.Task[Any], tuple[Any, ...]], tuple[Any, ...]]
"""A hook that the loop calls whenever it schedules an asyncio task to resume.

It receives the task and the arguments of the task's wake-up callback, and returns the arguments to use instead. The
arguments are either empty, or hold the future whose result or exception the task will receive.
"""

_log = logging.getLogger("quorate.app")


def is_cancellation(error: BaseException | None) -> bool:
    """Return whether an error is ``Canceled`` or ``CancelledError``, or an exception group of only those."""
    if error is not None and (members := members_of(error)):
        return all(map(is_cancellation, members))
    return isinstance(error, (Canceled, asyncio.CancelledError))


def creator_of(task: asyncio.Task[Any]) -> asyncio.Task[Any] | None:
    """Return the task that created ``task``, or None."""
    return task.creator if isinstance(task, RunTask) else None


@final
class RunTask(asyncio.Task[Any]):
    """Any asyncio task of a run except the main task, which executes ``run()``.

    Its hash is the same in each replay. ``TaskGroup`` and ``wait`` iterate over sets of tasks, so their order would
    otherwise vary. Its attributes let ``clean_up.py`` decide whether to cancel the task or wait for it when the run
    ends.
    """

    creator: asyncio.Task[Any] | None = None
    is_clean_up = False
    """Whether clean-up code, such as an ``except`` block, created this task after a cancel or the end of ``run()``."""
    is_helper = False
    """Whether the task is part of its creator's clean-up: the creator was already canceled, or has ``is_helper`` too.
    """
    is_ending = False
    """Whether the task has been canceled because the whole run is being canceled, is ending or is restarting."""
    is_spared = False
    """While this is set, ``cancel()`` does nothing. ``cancel_except()`` uses it to exempt a task from a cancel."""
    cancels = 0
    """The number of ``cancel()`` calls minus that of ``uncancel()`` calls. Unlike ``cancelling()``, it can be set."""
    awaited_at_cancel: asyncio.Future[Any] | None = None
    """The future that the task was awaiting when it was last canceled."""
    wait: Step | None = None
    """The last wait that the task has begun: a sleep, or a wait for a signal or a child run."""
    timers = 0
    """The number of running timers that the task has started."""
    on_cancel: Callable[[], None] | None = None
    """Called by ``cancel()``, and so before any other task can go on."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number

    @property
    def awaited(self) -> asyncio.Future[Any] | None:
        """The future that the task is waiting for."""
        return awaited_by(self)  # type: ignore[no-any-return]

    def cancel(self, msg: Any = None) -> bool:
        """See ``asyncio.Task``."""
        if self.is_spared:
            return False
        self.cancels += 1
        self.awaited_at_cancel = self.awaited
        loop: RunLoop = self.get_loop()  # type: ignore[assignment]
        if loop.is_draining and (error := sys.exception()) not in (None, loop._outer_error):
            loop.has_error |= not is_cancellation(error)
        if self.on_cancel is not None:
            self.on_cancel()
        return super().cancel(msg)

    def uncancel(self) -> int:
        """See ``asyncio.Task``."""
        self.cancels = max(self.cancels - 1, 0)
        return super().uncancel()


@final
class RunLoop(BaseRunLoop, asyncio.AbstractEventLoop):  # type: ignore[misc]  # the other methods raise NotImplementedError
    """The event loop of one run. It runs callbacks only inside :meth:`drain`.

    The replay provides two functions: ``start_timer`` creates a durable timer, and ``refuse`` makes the run stuck if
    its code does something that cannot be replayed, such as I/O. The await that caused the ``refuse`` never returns. If
    that await raised an exception instead, the code could catch the exception and retry in an endless loop, which would
    block the worker.
    """

    def is_cleaning_up(self) -> bool:
        """Return whether the running code is in an exception handler, or in a task that clean-up code has created."""
        error, task = sys.exc_info()[1], asyncio.current_task(self)
        return (error is not None and error is not self._outer_error) or (
            isinstance(task, RunTask) and task.is_clean_up
        )

    def _close_generator(self, generator: Any) -> None:
        """Close an async generator that the code has dropped.

        If the generator is garbage collected outside of :meth:`drain`, it is not closed, so no more of its code runs.
        """
        if self.is_draining and not self.is_quiet:
            task = self.create_task(generator.aclose())
            if isinstance(task, RunTask):
                task.cancels = 1  # treat the task as canceled and cleaning up, so that the run waits for it

    def _call_watched(self, callback: Any, arguments: tuple[Any, ...], context: Any) -> asyncio.Handle:
        """Schedule a callback like ``call_soon()``. If it resumes a task, the ``watchers`` may replace its arguments.

        If the run uses AnyIO, set aside the callbacks that resume canceled tasks, for
        :meth:`_resume_canceled_in_order`.
        """
        task = getattr(callback, "__self__", None)
        is_interrupted = len(arguments) == 1 and isinstance(arguments[0], asyncio.Future) and arguments[0].cancelled()
        if isinstance(task, asyncio.Task):
            for watcher in tuple(self.watchers):
                arguments = watcher(task, arguments)
        handle = asyncio.Handle(callback, arguments, self, context)
        if self._interrupted is None or not is_interrupted:
            self._ready.append(handle)
            return handle
        if not self._interrupted:
            self._ready.append(asyncio.Handle(self._resume_canceled_in_order, (), self))
        self._interrupted.append((hash(task) if isinstance(task, RunTask) else -1, handle))
        return handle

    def _resume_canceled_in_order(self) -> None:
        """Schedule the tasks that were canceled together to resume next, in the order of their creation."""
        interrupted, self._interrupted = self._interrupted or [], []
        interrupted.sort(key=lambda pair: pair[0])
        self._ready[self._done : self._done] = [handle for _, handle in interrupted]

    def get_task_factory(self) -> None:
        """Return None, and note that the run uses AnyIO, which calls this method before it starts a task.

        From now on, tasks that are canceled together resume in the order of their creation. This is needed because
        AnyIO cancels its scopes in the order of their memory addresses. The steps that the canceled tasks run to clean
        up would begin in a different order in each replay, and so get different journal keys. Runs without AnyIO keep
        the default order, on which their journals depend.
        """
        if self._interrupted is None:
            self._interrupted = []

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        """Start a durable timer. ``delay`` counts from :meth:`time`, not from the real time."""
        return self.call_at(self.now + delay, callback, *arguments, context=context)

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        """Start a durable timer. ``when`` is in seconds since 1970, like :meth:`time`."""
        if self._start_timer is None:
            return asyncio.TimerHandle(when, callback, arguments, self, context)
        return self._start_timer(when, callback, arguments, context)

    def schedule(self, handle: asyncio.Handle) -> None:
        """Add the callback of a timer to the next :meth:`drain`."""
        self._ready.append(handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def _refuse_io(self, *arguments: Any, **named: Any) -> asyncio.Future[Any]:
        self.refuse(
            "run() uses a socket, a thread or a process, which a replay would do again: move that into a @q.step"
        )
        return self.create_future()

    def _create_other_task(self, coroutine: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        """Create a :class:`RunTask`, that is, any asyncio task except the main one."""
        self._next_hash += 1
        task = RunTask(self._next_hash - 1, coroutine, loop=self, **options)
        task.creator = creator = asyncio.current_task(self)
        task.is_helper = isinstance(creator, RunTask) and (creator.cancels > 0 or creator.is_helper)
        task.is_clean_up = self.tracks_clean_up and self.is_cleaning_up()
        return task

    def time(self) -> float:
        """Return the time of the last outcome that the run's code has received. It is the same in each replay."""
        return self.now

    def is_running(self) -> bool:
        """Return True."""
        return True

    def is_closed(self) -> bool:
        """Return False."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log the error of a callback, or of a task that nothing has awaited."""
        if not (self.is_quiet or is_cancellation(context.get("exception"))):
            _log.warning("in a workflow: %s", context.get("message"), exc_info=context.get("exception"))


for _name in _IO_METHODS:
    setattr(RunLoop, _name, RunLoop._refuse_io)
