"""The thread in which a client uses asyncpg. It renews sessions while the program's own event loop is busy."""

from __future__ import annotations

import _socket
import _thread
import asyncio
import contextlib
import contextvars
import logging
import selectors
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, final

from quorate._process.inherited import DaemonThread, block_sigpipe
from quorate.backends.reply import Reply
from quorate.client.thread_loops import SelectorLoop, create_when_possible
from quorate.engine.slot import Slot
from quorate.errors import ConnectionLost, Rejected

__all__ = ["LoopThread", "wait_until_set"]


_log = logging.getLogger("quorate.backends")


async def wait_until_set(event: asyncio.Event, seconds: float | None) -> None:
    """Wait for an event for at most this long, and clear it."""
    if not event.is_set():
        alarm = None if seconds is None else asyncio.get_running_loop().call_later(seconds, event.set)
        await event.wait()
        if alarm is not None:
            alarm.cancel()
    event.clear()


def _start_native_thread(work: Callable[[], None]) -> None:
    """Start a daemon thread that is not a greenlet, even if gevent has patched the program."""
    monkey: Any = sys.modules.get("gevent.monkey")
    start = _thread.start_new_thread if monkey is None else monkey.get_original("_thread", "start_new_thread")
    start(work, ())


def _native_selector() -> selectors.BaseSelector:
    """Return a selector that waits in the kernel, even if gevent has patched the program.

    That of gevent waits in a greenlet. If the program exits meanwhile, the greenlet frees objects without the GIL.
    """
    monkey: Any = sys.modules.get("gevent.monkey")
    kind = selectors.DefaultSelector if monkey is None else monkey.get_original("selectors", "DefaultSelector")
    return kind()


class _Loop(SelectorLoop):
    """Looks names up without an executor, whose threads would keep the program from exiting."""

    async def getaddrinfo(
        self, host: Any, port: Any, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        answer: asyncio.Future[Any] = self.create_future()

        def look_up() -> None:
            try:
                outcome: Any = _socket.getaddrinfo(host, port, family, type, proto, flags)
            except Exception as error:
                outcome = error
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self.call_soon_threadsafe(lambda: None if answer.done() else answer.set_result(outcome))

        _start_native_thread(look_up)
        if isinstance(addresses := await answer, Exception):
            raise addresses
        return addresses


@final
class LoopThread:
    """An event loop in a daemon thread that starts at first use. It calls ``finish`` when it is closed.

    Methods may be called from any thread. They take no lock, because signal handlers and ``__del__`` call them.
    """

    def __init__(self, finish: Callable[[], None]) -> None:
        self._finish = finish
        self._starts = Slot(True)  # taken by the caller that starts the thread
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls: deque[Callable[[], Any]] = deque()
        self._context = contextvars.Context()
        self._tasks: set[asyncio.Task[None]] = set()
        self._requests: dict[Reply[Any], asyncio.Task[None]] = {}
        self._is_closed = False
        # gevent turns threads into greenlets, which cannot run a second event loop. So the loop gets a native thread,
        # and its callbacks are passed back to gevent's hub in the current thread.
        monkey: Any = sys.modules.get("gevent.monkey")
        is_patched = monkey is not None and monkey.is_module_patched("threading")
        self._hub: Any = sys.modules["gevent"].get_hub() if is_patched else None

    def soon(self, call: Callable[[], Any]) -> None:
        """Run a callback in the thread that delivers replies: the loop's thread, or with gevent the hub's thread."""
        if self._hub is None:
            self.call(call)
        else:
            self.deliver(call)

    def deliver(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Settle a reply, or call back a feed or a session. The calls keep their order."""
        if self._hub is None:
            call(*arguments)
        else:
            self._hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, call, *arguments)

    def call(self, call: Callable[[], Any]) -> None:
        """Run a callback in the loop. After :meth:`close` it may run in this thread."""
        self._calls.append(call)
        if self._is_closed:
            self._make_calls()
        elif self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has ended, after its last calls
                self._loop.call_soon_threadsafe(self._make_calls, context=self._context)
        elif self._starts.take():
            if self._hub is None:
                DaemonThread(self._work, "quorate-postgres").start()
            else:
                _start_native_thread(self._work)

    def ask[T](self, work: Callable[..., Awaitable[T]], *arguments: Any) -> Reply[T]:
        """Run a coroutine function in the loop, and return its result."""
        reply: Reply[T] = Reply()
        if self._loop is not None and asyncio._get_running_loop() is self._loop:
            self._begin(reply, work, arguments)
        else:
            self.call(lambda: self._begin(reply, work, arguments))
        return reply

    def _begin[T](self, reply: Reply[T], work: Callable[..., Awaitable[T]], arguments: tuple[Any, ...]) -> None:
        if self._is_closed:
            self.deliver(reply.fail, Rejected("the client is closed"))
        else:
            self._requests[reply] = asyncio.Task(self._answer(reply, work, arguments), loop=self._loop)

    async def _answer[T](self, reply: Reply[T], work: Callable[..., Awaitable[T]], arguments: tuple[Any, ...]) -> None:
        try:
            value = await work(*arguments)
        except asyncio.CancelledError:
            self.deliver(reply.fail, ConnectionLost("the client was closed during the request"))
        except Exception as error:
            self.deliver(reply.fail, error)
        else:
            self.deliver(reply.set, value)
        finally:
            del self._requests[reply]  # a done callback would delay the caller by one pass of the loop

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task until it ends or the thread is closed. Only the loop's own thread may call this."""
        assert self._loop is not None, "it runs in this loop"
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def close(self) -> None:
        """Cancel all tasks and end the thread, without waiting for it."""
        was_closed, self._is_closed = self._is_closed, True
        if self._loop is not None and not was_closed:  # otherwise the thread sees the flag before it runs the loop
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._loop.stop)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a background task of the client failed", exc_info=task.exception())

    def _make_calls(self) -> None:
        while True:
            try:
                call = self._calls.popleft()
            except IndexError:
                return
            call()

    def _work(self) -> None:
        block_sigpipe()
        with contextlib.closing(create_when_possible(lambda: _Loop(_native_selector()))) as loop:
            self._loop = loop
            loop.call_soon(self._make_calls)
            if not self._is_closed:
                loop.run_forever()
            ending = loop.create_task(self._end())
            while not ending.done():  # a late request to stop may interrupt it
                ending.add_done_callback(lambda _: loop.stop())
                loop.run_forever()

    async def _end(self) -> None:
        self._make_calls()
        await asyncio.sleep(0)  # a task that has not started could not fail its reply
        self._finish()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=0.1)
        await asyncio.sleep(0)  # transports close their sockets in the next turn
