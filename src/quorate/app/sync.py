"""Access to an app for programs without an event loop: a thread runs the loop, and executes their calls.

The child of a fork has neither that thread nor connections of its own, so it connects again when it first uses the app.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final, final

from quorate.app.calling.reference import Reference
from quorate.app.common.django_tests import refuse_real_url
from quorate.app.running import Running
from quorate.backends.reply import Reply
from quorate.client.thread_loops import new_event_loop, run_forever
from quorate.engine.interrupts import Holding
from quorate.errors import ConfigError, ConnectionLost, Unreachable

__all__ = ["SyncRunning"]


UNWIND_SECONDS: Final = 5.0
"""How long closing waits for cancelled code, which may ignore its cancellation."""
OTHER_THREAD_SECONDS: Final = 60.0
"""How long to wait for another thread that is connecting. It may be stuck in a log handler that waits for this one."""
NOT_CONNECTED: Final = "the app is not connected: call components inside `with app.connect_sync(...) as running`"

_inherited: Final[list[_Connection]] = []
"""Never freed: their finalizers would remove sockets from the selector that this process shares with its parent."""


@final
class SyncRunning:
    """The result of ``app.connect_sync(url)``; a context manager. It works in any thread, and after a fork."""

    def __init__(self, connect: Callable[[], Running]) -> None:
        self._connect = connect
        self._connection: _Connection | None = None
        self._locks: dict[int, threading.Lock] = {}
        """By process, because another thread may hold the lock during a fork."""

    def open(self) -> SyncRunning:
        """Connect without a ``with`` block, as at module level: ``running = app.connect_sync().open()``."""
        with self._lock():
            if self._connection is None or self._connection.running.process != os.getpid():
                running = self._connect()
                if self._connection is not None:
                    running.inherited_client = self._connection.running.client
                connection = _Connection(running)
                calls = _AcrossForks(running, self._reconnect)
                running.runtime = dataclasses.replace(running.runtime, reference=calls.reference)
                running.reconnect = self._reconnect
                previous, self._connection = self._connection, connection
                if previous is not None:
                    previous.close()
        return self

    def call[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Execute a call of a component and return its result: ``running.call(Cart.at("anna").add(item))``.

        ``call`` is what a coroutine would await. Raises the errors of that call, ConfigError if the app is not
        connected, and ConnectionLost if another thread closes the connection meanwhile.
        """
        try:
            connection = self._current()
        except BaseException:
            call.close()
            raise
        return connection.run(call)

    def iterate[T](self, values: AsyncIterator[T]) -> Iterator[T]:
        """Yield the items of a search or a stream: ``for key, order in running.iterate(Order.open.find("anna"))``.

        ``values`` is what a coroutine would read with ``async for``. The errors are those of :meth:`call`.
        """

        async def advance() -> list[T]:
            async for value in values:
                return [value]
            return []

        while page := self.call(advance()):
            yield page[0]

    def close(self) -> None:
        """Disconnect this process, and abort the calls of its other threads. A second call does nothing."""
        with self._lock():
            connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _lock(self) -> Holding:
        def give_up() -> None:
            raise Unreachable(f"this process is still connecting after {OTHER_THREAD_SECONDS:g} s: try again later")

        return Holding(self._locks.setdefault(os.getpid(), threading.Lock()), OTHER_THREAD_SECONDS, give_up)

    def _current(self) -> _Connection:
        connection = self._connection
        if connection is None:
            raise ConfigError(NOT_CONNECTED)
        refuse_real_url(connection.running.inherited_url)
        return connection if connection.running.process == os.getpid() else self.open()._current()

    def _reconnect(self) -> Running:
        return self._current().running

    def __enter__(self) -> SyncRunning:
        return self.open()

    def __exit__(self, *exception: object) -> None:
        self.close()


@final
class _Connection:
    """A running app with the thread of its event loop."""

    def __init__(self, running: Running) -> None:
        self.running = running
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=run_forever, args=[self._loop], name="quorate.app", daemon=True)
        self._submitting = threading.RLock()  # a signal handler or a finalizer may make a call meanwhile
        """Prevents submitting a call to a stopped loop, which would block the calling thread forever."""
        self._is_stopping = False
        self._thread.start()
        try:
            self.run(running.__aenter__())
        except BaseException:
            self._stop()
            raise

    def run[T](self, call: Coroutine[Any, Any, T]) -> T:
        with self._submitting:
            if self._is_stopping:
                call.close()
                raise ConfigError(NOT_CONNECTED)
            future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            ended: Reply[concurrent.futures.Future[T]] = Reply()  # unlike Future.result(), never misses a signal
            future.add_done_callback(ended.set)
            return ended.wait().result()
        except concurrent.futures.CancelledError:
            if self._is_stopping:
                raise ConnectionLost(
                    "the connection to the app was closed during this call; it may have happened"
                ) from None
            raise
        except BaseException:  # Ctrl-C cancels the call too
            future.cancel()
            raise

    def close(self) -> None:
        if self.running.process != os.getpid():
            _inherited.append(self)
            self.running.app._running.remove(self.running)
            return
        try:
            self.run(self.running.__aexit__(None, None, None))
        finally:
            self._stop()

    def _stop(self) -> None:
        with self._submitting:
            self._is_stopping = True
        try:
            asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self._loop).result()
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=UNWIND_SECONDS)


@final
class _AcrossForks:
    """Creates references that stay usable after a fork, such as ``COUNTER = Counter.at()`` in a preloaded module."""

    def __init__(self, running: Running, reconnect: Callable[[], Running]) -> None:
        self._running = running
        self._reconnect = reconnect

    def reference(self, *arguments: Any) -> Reference:
        reference: Reference = self._running.caller.reference(*arguments)
        reference.caller = self
        return reference

    def _here(self) -> Running:
        refuse_real_url(self._running.inherited_url)
        return self._running if self._running.process == os.getpid() else self._reconnect()

    async def call(self, *arguments: Any, **named: Any) -> Any:
        return await self._here().caller.calls().call(*arguments, **named)

    def stream(self, *arguments: Any, **named: Any) -> AsyncIterator[Any]:
        return self._here().caller.calls().stream(*arguments, **named)
