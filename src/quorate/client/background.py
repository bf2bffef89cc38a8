"""Background work of a client: one thread runs the flows, timers and calls of recipes, another one passes events on.

Recipes of threads and of asyncio use the same background loop, because the event loop of a program may be busy, and
releasing a lock must not wait for it. This module knows nothing about recipes.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import logging
import math
import os
import selectors
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final, final

from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate.client import flow
from quorate.client.flow import Flow
from quorate.client.runner import AsyncRunner
from quorate.client.thread_loops import SelectorLoop, create_when_possible
from quorate.engine.slot import Slot
from quorate.errors import NodeFailed, NotHappened, QuorateError, Rejected

__all__ = ["BackgroundLoop", "BackgroundTask", "EventDispatcher", "dispatcher_of", "run_callback"]


LEAVE_SECONDS: Final = 5.0
"""How long closing a client waits for running flows."""
TIDY_TIMERS: Final = 1024
"""Canceled timers are removed from the heap when it has doubled and grown by this many."""
CALM_SECONDS: Final = 0.5
"""How often the loop looks at its timers while new ones are set. Setting a timer that is due later does not wake it."""

_log = logging.getLogger("quorate.client")


@final
class BackgroundTask:
    """A flow or a timer of a :class:`BackgroundLoop`. All methods may be called from any thread."""

    __slots__ = ("_asyncio_task", "_background", "_call", "cancelled", "done")

    def __init__(self, background: BackgroundLoop) -> None:
        self._background = background
        self._call: Callable[[], Any] | None = None  # of a timer
        self._asyncio_task: asyncio.Task[Any] | None = None
        self.cancelled = False
        self.done = False

    def cancel(self) -> None:
        """Cancel the task without waiting for its end. A running flow gets CancelledError where it waits."""
        if self.cancelled or self.done:
            return
        self.cancelled = True
        if self._call is not None:
            self._call = None
            self.done = True
            self._background._fresh.pop(self, None)
        else:
            with contextlib.suppress(QuorateError):  # the loop has ended, or belongs to the parent process
                self._background._soon(self._stop)

    def _stop(self) -> None:
        task, loop = self._asyncio_task, self._background._loop
        if task is not None and loop is not None:
            # After the first step of the flow, because a flow that never started could not undo anything.
            loop.call_soon(task.cancel)

    def __repr__(self) -> str:
        return f"<BackgroundTask {'cancelled' if self.cancelled else 'done' if self.done else 'running'}>"


@final
class BackgroundLoop:
    """A daemon thread with its own event loop, started at first use. All methods may be called from any thread.

    They take no lock of `threading`, because signal handlers and ``__del__`` call them: see `engine/slot.py`. In a
    forked child every method raises NodeFailed.
    """

    def __init__(self) -> None:
        self._process: Final = os.getpid()
        self._starts: Final = Slot(True)  # taken by the caller that starts the thread
        self._runs: Final = Slot(True)  # taken by the thread that runs the loop
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # set by the thread
        self._calls: Final[deque[Callable[[], Any]]] = deque()  # that the loop will make
        self._runner: Final = AsyncRunner()  # for flows in this loop
        # Timers that the loop has not seen yet. Most are canceled before it does, and then cost it nothing.
        self._fresh: Final[dict[BackgroundTask, tuple[float, int, BackgroundTask]]] = {}
        self._timers: list[tuple[float, int, BackgroundTask]] = []  # a heap; used only by the loop
        self._tidy_at = TIDY_TIMERS  # length of the heap at which canceled timers are removed; used only by the loop
        self._numbers = itertools.count()
        self._has_new_timers = False  # since the loop last looked, even if they were canceled
        self._wakes_at = math.inf  # when the loop will look at the timers next
        self._alarm: asyncio.TimerHandle | None = None  # used only by the loop
        self._tasks: set[BackgroundTask] = set()  # running flows; used only by the loop
        self._closed = False
        self._has_left = False  # used only by the loop
        self.ends = False  # the client is being closed, so later errors are expected

    @property
    def thread(self) -> threading.Thread | None:
        """The thread, or None if it was not needed yet."""
        return self._thread

    def start(self, flow: Flow[Any]) -> BackgroundTask:
        """Run a flow. An exception of the flow is logged."""
        task = BackgroundTask(self)
        self._soon(lambda: self._begin(task, flow))
        return task

    def at(self, seconds: float, call: Callable[[], Any]) -> BackgroundTask:
        """Call a function at this time of ``time.monotonic()``."""
        self._mine()
        task = BackgroundTask(self)
        task._call = call
        # The loop sets _wakes_at before it checks for fresh timers one last time, so no timer is missed.
        self._fresh[task] = (seconds, next(self._numbers), task)
        self._has_new_timers = True
        if seconds < self._wakes_at:
            self._wakes_at = seconds
            self._soon(self._look)
        return task

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function soon. An exception is logged."""
        self._soon(lambda: self._call(function, *arguments))

    def close(self) -> None:
        """Cancel all flows and end the thread. Has no effect the second time, or in a forked child."""
        if self._process != os.getpid():
            return
        self._closed = True
        thread, loop = self._thread, self._loop
        if thread is None:
            return
        if loop is not None:  # otherwise the thread sees _closed before it runs the loop
            try:
                loop.call_soon_threadsafe(self._leave)
            except RuntimeError:
                return  # the loop has ended
        if thread is not threading.current_thread():
            thread.join(LEAVE_SECONDS)

    def abandon(self) -> None:
        """End the thread without waiting for it, because the garbage collector calls this."""
        self._closed = True
        if self._loop is not None and self._process == os.getpid():
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._leave)

    def _mine(self) -> None:
        if self._process != os.getpid():
            raise NodeFailed(
                "this client belongs to the parent process and cannot be used in a forked child; connect again in "
                "the child",
                outcome=NotHappened("nothing was started"),
            )

    def _soon(self, call: Callable[[], Any]) -> None:
        self._mine()
        if self._closed:
            raise Rejected("the client is closed")
        self._calls.append(call)
        loop = self._loop
        if loop is not None:
            try:
                loop.call_soon_threadsafe(self._make_calls)
            except RuntimeError:
                raise Rejected("the client is closed") from None
        elif self._starts.take():
            try:
                thread = DaemonThread(self._work, "quorate-background")
                thread.start()
                self._thread = thread
            except BaseException:
                self._starts.put(True)  # interrupted; if the thread runs anyway, a second one ends immediately
                raise

    # In the thread

    def _work(self) -> None:
        if not self._runs.take():
            return
        loop = create_when_possible(lambda: SelectorLoop(selectors.DefaultSelector()))
        self._thread = threading.current_thread()
        self._loop = loop
        # Callers that saw no loop have appended their call before. close() either sees the loop, or is seen here.
        loop.call_soon(self._make_calls)
        if self._closed:
            loop.call_soon(self._leave)
        try:
            loop.run_forever()
            loop.run_until_complete(asyncio.sleep(0))  # so that every flow has started
            running = [task._asyncio_task for task in self._tasks if task._asyncio_task is not None]
            for task in running:
                task.cancel()
            if running:
                loop.run_until_complete(asyncio.wait(running, timeout=LEAVE_SECONDS))
        finally:
            # Timers refer to the client, whose finalizer refers to this loop, so it would never be collected.
            self._timers.clear()
            self._fresh.clear()
            self._runner.close()
            loop.close()

    def _make_calls(self) -> None:
        while self._calls:
            self._calls.popleft()()

    def _leave(self) -> None:
        assert self._loop is not None, "it runs in this loop"
        if not self._has_left:  # a second stop would end the clean-up of the flows
            self._has_left = True
            self._loop.stop()

    def _begin(self, task: BackgroundTask, flow: Flow[Any]) -> None:
        assert self._loop is not None, "it runs in this loop"
        self._tasks.add(task)
        task._asyncio_task = self._loop.create_task(self._carry(task, flow))

    async def _carry(self, task: BackgroundTask, flow: Flow[Any]) -> None:
        try:
            await self._runner.run(flow)
        except asyncio.CancelledError:
            if not task.cancelled and not self._closed:
                raise
        except NodeFailed:
            pass  # the client is closed or its node has stopped; the engine reports lost locks
        except Exception as error:
            if not (self.ends and isinstance(error, QuorateError)):
                _log.exception("a background task of the client failed")
        finally:
            task.done = True
            self._tasks.discard(task)

    def _look(self) -> None:
        """Run the timers that are due, and set the alarm for the next one."""
        is_busy = self._has_new_timers
        self._wakes_at = -math.inf  # a timer that sets itself again need not wake the loop
        try:
            self._run_due_timers()
        finally:
            self._has_new_timers = False
            self._set_alarm(is_busy)

    def _take_fresh_timers(self) -> None:
        with contextlib.suppress(KeyError):  # another thread has canceled the last one
            while self._fresh:
                heapq.heappush(self._timers, self._fresh.popitem()[1])

    def _run_due_timers(self) -> None:
        assert self._loop is not None, "it runs in this loop"
        self._take_fresh_timers()
        now = self._loop.time()  # the clock of time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            task = heapq.heappop(self._timers)[2]
            if (call := task._call) is not None and not task.cancelled:
                task._call = None
                task.done = True
                self._call(call)

    def _set_alarm(self, is_busy: bool) -> None:
        loop = self._loop
        assert loop is not None, "it runs in this loop"
        while True:
            self._take_fresh_timers()
            while self._timers and self._timers[0][2].cancelled:
                heapq.heappop(self._timers)
            following = self._timers[0][0] if self._timers else math.inf
            if is_busy:
                # Short locks create and cancel many timers. The next ones should not wake the loop.
                following = min(following, loop.time() + CALM_SECONDS)
            self._wakes_at = following
            if not self._fresh:
                break
        if len(self._timers) > self._tidy_at:
            self._timers = [timer for timer in self._timers if not timer[2].cancelled]
            heapq.heapify(self._timers)
            self._tidy_at = 2 * len(self._timers) + TIDY_TIMERS
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = None if math.isinf(following) else loop.call_at(following, self._look)

    def _call(self, function: Callable[..., Any], *arguments: Any) -> None:
        try:
            function(*arguments)
        except NodeFailed:
            pass  # as in _carry
        except Exception as error:
            if not (self.ends and isinstance(error, QuorateError)):
                _log.exception("a background call of the client failed")

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not started" if self._thread is None else "running"
        return f"<BackgroundLoop {state}, {len(self._tasks)} flows, {len(self._timers) + len(self._fresh)} timers>"


Listener = Callable[[tuple[Any, ...]], None]
"""Takes one event: ("state", "connected" | "suspended" | "stopped"), ("leader", name or None, term),
("session", id, state) or ("overflow",)."""

POLL_SECONDS: Final = 1.0
"""How long the event thread may outlive its last listener, and an abandoned engine its last user."""
GREENLET_SECONDS: Final = 0.02
"""How often a greenlet checks for events."""

_dispatchers: Final[weakref.WeakKeyDictionary[Any, EventDispatcher]] = weakref.WeakKeyDictionary()


def dispatcher_of(engine: Any) -> EventDispatcher:
    """Return the only dispatcher of an engine, which hands out each event once."""
    if (dispatcher := _dispatchers.get(engine)) is not None:
        return dispatcher
    with contextlib.suppress(QuorateError):  # in a forked child, the thread reports that the engine has stopped
        engine.keep_events()  # a session may be lost before that thread runs
    return _dispatchers.setdefault(engine, EventDispatcher(weakref.ref(engine)))


@final
class EventDispatcher:
    """Passes the events of an engine to its listeners, in a daemon thread.

    The thread starts with the first listener, and ends with the last one or with the engine. It keeps neither alive,
    so a client that is dropped without being closed is collected. An exception of a listener is logged. A listener that
    blocks delays the others, but never the engine. All methods may be called from any thread and from signal handlers.
    """

    def __init__(self, engine: weakref.ref[Any]) -> None:
        self._engine = engine
        # In order of registration. Changed only by atomic operations.
        self._listeners: dict[weakref.WeakMethod[Listener], None] = {}
        self._idle = Slot(True)  # filled while no thread works; a new thread takes it, as Ctrl-C could stop a caller

    def listen(self, listener: Listener) -> None:
        """Call this bound method for each event from now on. Adding it twice has no effect."""
        self._listeners[weakref.WeakMethod(listener)] = None
        if self._idle:
            DaemonThread(self._deliver, "quorate-calls").start()

    def forget(self, listener: Listener) -> None:
        """Remove a listener. One call of it may still be running."""
        self._listeners.pop(weakref.WeakMethod(listener), None)

    def _deliver(self) -> None:
        process = os.getpid()
        if not self._idle.take():
            return
        while True:
            rest_if_forked(process)
            self._tidy()
            engine = self._engine()
            if engine is None or not self._listeners:
                self._idle.put(True)
                # A listener may have been added before this thread announced its end.
                if engine is None or not self._listeners or not self._idle.take():
                    return
            try:
                alive = engine.alive
                events = _next_events(engine, POLL_SECONDS if alive else 0.0)
            except QuorateError:  # the engine has stopped, or this is a forked child
                alive, events = False, []
            for event in events:
                self._tell(event)
            if not alive:
                for reference in list(self._listeners):
                    listener = reference()
                    if listener is not None:
                        run_callback(listener, ("state", "stopped"))
                    self._listeners.pop(reference, None)
            del engine

    def _tell(self, event: tuple[Any, ...]) -> None:
        for reference in list(self._listeners):
            listener = reference()
            if listener is not None:
                run_callback(listener, event)

    def _tidy(self) -> None:
        for reference in list(self._listeners):
            if reference() is None:
                self._listeners.pop(reference, None)


def _next_events(engine: Any, seconds: float) -> list[tuple[Any, ...]]:
    in_greenlet = flow.wait_in_greenlet is not None  # a native wait would block all greenlets
    events: list[tuple[Any, ...]] = engine.events(0.0 if in_greenlet else seconds)
    if in_greenlet and not events and seconds:
        time.sleep(GREENLET_SECONDS)
    return events


def run_callback(callback: Callable[[Any], None], argument: Any) -> None:
    """Call a callback, and log its exception."""
    try:
        callback(argument)
    except Exception:
        _log.exception("a callback raised an exception when called with %r", argument)
