"""What differs between a replica for threads and one for asyncio: futures, timers, and the wait for readers.

For threads, a thread of the replica applies the commands. For asyncio, the program's event loop does.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeAlias, TypeVar, final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause, call_logging_errors, check_callback, not_done, wait_limit
from quorate.engine.shutdown import rest_if_over
from quorate.errors import InvalidArgument, Rejected, RequestTimeout
from quorate.mapping.spawner import TaskSpawner, ThreadSpawner
from quorate.mapping.wakeup import Wakeup
from quorate.recipes.context import TaskRunner, ThreadRunner
from quorate.replicated._gate import Gate, TaskGate
from quorate.replicated.machine import Failure
from quorate.replicated.storage import Storage

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class _ThisThread(threading.local):
    is_in_command = False


this_thread: Final = _ThisThread()


def refuse_nested(gate: Gate) -> None:
    """Raise Rejected if the caller would wait for commands that cannot be applied until it continues."""
    if this_thread.is_in_command:
        raise Rejected("cannot use a replica inside a command, which every replica runs; call the method on `self`")
    if gate.is_held():
        raise Rejected("cannot wait for a replica inside its read(), which holds up commands; leave the block first")


@final
class ThreadFuture[T]:
    """The result of :meth:`Replica.submit`, with the methods of :class:`~quorate.client.flow.Future`."""

    __slots__ = ("_host", "_result", "_waiters", "done")

    def __init__(self, host: ThreadHost) -> None:
        self.done = False
        self._host = host
        self._result: T | Failure
        self._waiters: list[Reply[None]] = []

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result of the command and return it, or raise like :meth:`Replica.call`."""
        if not self.done:
            self._wait(timeout)
        if isinstance(self._result, Failure):
            rest_if_over()
            raise self._result.error
        return self._result

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait like :meth:`result`, and return the error, or None."""
        if not self.done:
            self._wait(timeout)
        return self._result.error if isinstance(self._result, Failure) else None

    def add_done_callback(self, callback: Callable[[ThreadFuture[T]], object]) -> None:
        """Call ``callback(future)`` now if the future is done, and otherwise in a thread that may use the replica."""
        check_callback(callback)
        if self.done:
            call_logging_errors(callback, self)
            return
        process = os.getpid()  # a forked child fails its copy of the future, but the callback is the parent's
        waiter: Reply[None] = Reply()
        waiter.then(lambda _: self._host.notify(callback, self) if os.getpid() == process else None)
        self._add(waiter)

    def _add(self, waiter: Reply[None]) -> None:
        self._waiters.append(waiter)
        if self.done:
            waiter.set(None)

    def _wait(self, timeout: float | None) -> None:
        limit = wait_limit(timeout)
        refuse_nested(self._host.gate)
        # The sender ends the wait earlier and with a better error, unless a signal has interrupted it.
        waiter: Reply[None] = Reply(2 * self._host.timeout + 1)
        self._add(waiter)
        try:
            waiter.wait(limit)
        except RequestTimeout:
            self._waiters.remove(waiter)
            if waiter.error is not None:
                raise
            raise not_done(timeout) from None

    def __repr__(self) -> str:
        return f"<Future {'done' if self.done else 'waiting'}>"


@final
class ThreadHost:
    """Runs a replica in threads."""

    def __init__(self, runner: ThreadRunner, storage: Storage) -> None:
        self.gate: Final = Gate()
        self.reading: Final[ThreadReading[Any]] = self.gate
        self.spawner: Final = ThreadSpawner(runner)
        self.runner: Final = runner
        self.timeout: Final = storage.timeout
        self.notify: Final = runner.in_order()
        self._backend = storage.backend

    def new_future(self) -> ThreadFuture[Any]:
        return ThreadFuture(self)

    def settle(self, futures: list[Any], results: list[Any]) -> None:
        """Pass a result or a :class:`Failure` to each future."""
        for future, result in zip(futures, results, strict=True):
            future._result, future.done = result, True
            if future._waiters:
                for waiter in list(future._waiters):  # a wait that times out removes its own
                    waiter.set(None)

    def send(self, flow: Flow[None], at_once: bool) -> None:
        """Run a flow that handles its own errors. ``at_once`` blocks, and saves the switch to another thread."""
        if at_once:
            self.runner.run(flow)
        else:
            self._backend.background.start(flow)

    def at(self, deadline: float, call: Callable[[], None]) -> Callable[[], None]:
        """Start a timer, and return a function that cancels it."""
        return self._backend.background.at(deadline, call).cancel

    def begin_change(self) -> Flow[None]:
        """Wait until nobody reads, and close the gate."""
        self.gate.begin_change()
        yield from ()

    def read_after(self, catch_up: Callable[[], Flow[None]]) -> ThreadReading[Any]:
        """Return the context manager of a linearizable read."""
        self.runner.run(catch_up())
        return self.reading


@final
class TaskHost:
    """Runs a replica in the running event loop. The methods are those of :class:`ThreadHost`."""

    def __init__(self, runner: TaskRunner, storage: Storage) -> None:
        self.gate: Final = TaskGate()
        self.reading: Final[TaskReading[Any]] = self.gate
        self.spawner: Final = TaskSpawner(runner)
        self.runner: Final = runner
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()

    def new_future(self) -> asyncio.Future[Any]:
        if threading.get_ident() != self._thread and asyncio._get_running_loop() is not self._loop:
            raise Rejected("this replica belongs to the event loop of another thread; send its commands from there")
        return asyncio.Future(loop=self._loop)

    def settle(self, futures: list[Any], results: list[Any]) -> None:
        for future, result in zip(futures, results, strict=True):
            if future.done():
                continue  # it was canceled
            if type(result) is not Failure:
                future.set_result(result)
            elif isinstance(result.error, StopIteration):  # a future refuses it
                future.set_exception(RuntimeError("the command raised StopIteration"))
            else:
                future.set_exception(result.error)

    def send(self, flow: Flow[None], at_once: bool) -> None:
        if at_once:
            self.runner.launch(flow)
        else:
            self._loop.call_soon(self.runner.launch, flow)  # so the commands of this pass of the loop share an entry

    def at(self, deadline: float, call: Callable[[], None]) -> Callable[[], None]:
        return self._loop.call_later(deadline - time.monotonic(), call).cancel

    def begin_change(self) -> Flow[None]:
        while self.gate.on_idle is not None:  # rarely, the follower and an audit both wait
            yield Pause(0.001)
        if self.gate.has_readers:
            wakeup = Wakeup()
            self.gate.on_idle = wakeup.set
            try:
                while self.gate.has_readers:
                    yield from wakeup.wait()
            finally:
                self.gate.on_idle = None
        self.gate.begin_change()

    def read_after(self, catch_up: Callable[[], Flow[None]]) -> TaskReading[Any]:
        return _LinearizableRead(self, catch_up)


@final
class _LinearizableRead:
    def __init__(self, host: TaskHost, catch_up: Callable[[], Flow[None]]) -> None:
        self._host = host
        self._catch_up = catch_up

    def __enter__(self) -> Any:
        raise InvalidArgument("a linearizable read waits for the cluster; use `async with` instead of `with`")

    def __exit__(self, kind: object, value: object, trace: object) -> None:
        self._host.gate.__exit__(kind, value, trace)

    async def __aenter__(self) -> Any:
        await self._host.runner.run(self._catch_up())
        return await self._host.gate.__aenter__()

    async def __aexit__(self, kind: object, value: object, trace: object) -> None:
        self.__exit__(kind, value, trace)


class TaskReading(Protocol[T_co]):
    """A context manager for ``with`` and for ``async with``."""

    def __enter__(self) -> T_co: ...
    def __exit__(self, kind: object, value: object, trace: object, /) -> None: ...
    async def __aenter__(self) -> T_co: ...
    async def __aexit__(self, kind: object, value: object, trace: object, /) -> None: ...


class ThreadReading(Protocol[T_co]):
    """A context manager that suppresses no exception."""

    def __enter__(self) -> T_co: ...
    def __exit__(self, kind: object, value: object, trace: object, /) -> None: ...


TaskFuture: TypeAlias = asyncio.Future[T]
Host: TypeAlias = ThreadHost | TaskHost
