"""The event loop of one run. It has no I/O and no timers, so its tasks depend only on the outcomes that they get.

Tasks, futures, ``gather``, ``wait``, ``TaskGroup``, locks and queues of asyncio work in it as they do anywhere.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import logging
import sys
from asyncio.tasks import _enter_task, _leave_task
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, final

from quorate.errors import Canceled

__all__ = ["RunLoop"]

CALLBACKS_MAX: Final = 200_000
"""The most callbacks between two outcomes. Code that polls with ``asyncio.sleep(0)`` would block its worker."""
_WAITING_MODULES: Final = ("asyncio.locks", "asyncio.queues", "asyncio.tasks")
_FOREIGN: Final = (
    "add_reader", "add_writer", "create_connection", "create_datagram_endpoint", "create_server",
    "create_unix_connection", "getaddrinfo", "getnameinfo", "run_in_executor", "sock_accept", "sock_connect",
    "sock_recv", "sock_recv_into", "sock_sendall", "subprocess_exec", "subprocess_shell",
)  # fmt: skip

_log = logging.getLogger("quorate.app")


@final
class _Task(asyncio.Task[Any]):
    """A task with the same hash in each replay. ``TaskGroup`` and ``wait`` keep their tasks in sets."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


@final
class RunLoop(asyncio.AbstractEventLoop):  # type: ignore[misc]  # the other methods raise NotImplementedError
    """Runs callbacks only inside :meth:`drain`. ``refuse`` is told why the code cannot be replayed.

    A refused await never ends. An exception could be caught in a loop, which would block the worker.
    """

    def __init__(self, outer: asyncio.AbstractEventLoop, refuse: Callable[[str], object], seed: int) -> None:
        self.tasks: Final[dict[asyncio.Task[Any], None]] = {}
        """The unfinished tasks, in the order of their creation."""
        self.now = 0.0
        self.is_draining = self.is_quiet = False
        self.refuse = refuse
        self._outer = outer
        self._numbers = itertools.count(seed)
        """The hashes of tasks. They differ between runs, because asyncio keeps the tasks of all loops in one set."""
        self._ready: deque[asyncio.Handle] = deque()

    def drain(self) -> None:
        """Run callbacks until all tasks wait."""
        ready, outer, task = self._ready, self._outer, asyncio.current_task(self._outer)
        if task is not None:  # since Python 3.14, a thread has one current task for all loops
            _leave_task(outer, task)
        asyncio._set_running_loop(self)
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, self._close_generator)
        self.is_draining = True
        try:
            for _ in range(CALLBACKS_MAX):
                if not ready:
                    return
                handle = ready.popleft()
                try:
                    if not handle.cancelled():
                        handle._run()
                except (SystemExit, KeyboardInterrupt) as error:
                    self.refuse(f"a task of run() raised {error!r}")
            self.refuse("run() keeps yielding without a step: wait for a step, a signal or self.sleep() instead")
        finally:
            self.is_draining = False
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(outer)
            if task is not None:
                _enter_task(outer, task)

    def inner_waits(self) -> Iterator[asyncio.Future[Any]]:
        """Yield the futures on which tasks wait in ``asyncio.wait``, in a queue, or for a lock or an event."""
        for task in self.tasks:
            awaited, module = task.get_coro(), None
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                awaited, module = awaited.cr_await, frame.f_globals.get("__name__")  # type: ignore[union-attr]
            future = task._fut_waiter  # type: ignore[attr-defined]
            if module in _WAITING_MODULES and type(future) is asyncio.Future and not future.done():
                yield future

    def _close_generator(self, generator: Any) -> None:
        """Close a generator that the code has dropped. One that the garbage collector finds later runs no more code."""
        if self.is_draining and not self.is_quiet:
            self.create_task(generator.aclose())

    def call_soon(self, callback: Any, *arguments: Any, context: contextvars.Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        """Add a callback to the next :meth:`drain`."""
        handle = asyncio.Handle(callback, arguments, self, context)
        self._ready.append(handle)
        return handle

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        """Refuse a timer."""
        self.refuse(
            "asyncio.sleep() and the timeouts of asyncio do not survive a crash: use self.sleep(), the timeout= of a "
            "signal or a step, or asyncio.wait() with a task that runs self.sleep()"
        )
        return asyncio.TimerHandle(delay, callback, arguments, self, context)

    call_at = call_later  # type: ignore[assignment]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def _refuse_foreign(self, *arguments: Any, **named: Any) -> asyncio.Future[Any]:
        self.refuse(
            "run() uses a socket, a thread or a process, which a replay would do again: move that into a @q.step"
        )
        return self.create_future()

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future of this loop."""
        return asyncio.Future(loop=self)

    def create_task(self, coroutine: Any, **options: Any) -> asyncio.Task[Any]:  # type: ignore[override]
        """Start a task in this loop."""
        task: asyncio.Task[Any]
        if self.tasks:
            task = _Task(next(self._numbers), coroutine, loop=self, **options)
        else:  # the task of run() never shares a set with other tasks, and asyncio is faster with its own class
            task = asyncio.Task(coroutine, loop=self, **options)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)
        return task

    def time(self) -> float:
        """Return the time of the last outcome."""
        return self.now

    def get_debug(self) -> bool:
        """Return False."""
        return False

    def is_running(self) -> bool:
        """Return True."""
        return True

    def is_closed(self) -> bool:
        """Return False."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log the error of a callback, or of a task that nothing has awaited."""
        if not (self.is_quiet or isinstance(context.get("exception"), Canceled)):
            _log.warning("in a workflow: %s", context.get("message"), exc_info=context.get("exception"))


for _name in _FOREIGN:
    setattr(RunLoop, _name, RunLoop._refuse_foreign)
