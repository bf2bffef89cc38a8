"""The threads of one worker: decides when each plain (not async) function may start, and in which thread.

To run, a function needs a *place*, of which the pool has a fixed number. Components take turns in getting places. While
busy Python threads keep the event loop waiting for the GIL, a component that already has a place gets no more. Only the
event loop grants and releases places.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import queue
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, final

from quorate._process.system import thread_clock
from quorate.app.core._core import Deadlines
from quorate.app.model.thread_activity import ThreadActivity
from quorate.errors import NoQuorum, Overloaded

__all__ = ["LateThread", "StepThreads", "ThreadPlace", "ThreadPool", "current_place"]

IDLE_SECONDS: Final = 10.0
"""A thread without work ends after this long. That also frees the connections that libraries keep for the thread."""
STARTS_PER_MEASUREMENT_MAX: Final = 2
"""How many functions may start before the event loop measures again how long it waits for the GIL."""
QUICK_FUNCTION_WEIGHT: Final = 1 / 8
"""How much a function counts toward ``STARTS_PER_MEASUREMENT_MAX``, instead of 1, if it needs little CPU time.

That is the case if its last call used less than one switch interval (``sys.getswitchinterval()``).
"""
GIL_WAIT_INTERVALS_MAX: Final = 1.6
"""How long the event loop may wait for the GIL on average, in multiples of ``sys.getswitchinterval()``.

Each CPU-bound thread adds about one interval to the wait.
"""
UNUSED_PLACE_SECONDS: Final = 1.0
"""How long an attempt of a step may reserve a place in the thread pool without using it.

The place is then released, because the attempt may be waiting for other code that needs a thread.
"""
BEGIN_WAIT_SECONDS: Final = 0.1
"""How long a function that has been given a thread may take to begin.

The pool measures contention for the GIL after new functions have begun, to decide whether to start more threads. After
this time, it treats the function as begun, so that one late function cannot hold up the others.
"""


@final
class ThreadPlace:
    """The right to run one function in a thread.

    Its state is "queued", then "held", then "free". While the function blocks on Quorate, as in ``q.wait()``, the state
    is "lent", and another function may run in its stead.
    """

    def __init__(self, component: str, name: str, granted: asyncio.Future[None]) -> None:
        self.component: Final = component
        self.name: Final = name
        self.granted: Final = granted
        self.state: Literal["queued", "held", "lent", "free"] = "queued"
        self.granted_at = math.inf
        self.is_used = False
        """Whether a function has been handed to the pool to run with this place."""
        self.has_begun = False
        """Whether the function has begun to run. Set by its thread."""
        self.is_canceled = False
        self.coroutine_task: asyncio.Task[Any] | None = None
        """The asyncio task that does the function's work, if any. Unlike a thread, a task can be canceled."""

    def cancel(self) -> None:
        """Mark the function as canceled, and cancel ``coroutine_task`` if there is one."""
        self.is_canceled = True
        if self.coroutine_task is not None:
            self.coroutine_task.cancel()


class LateThread(NamedTuple):
    """A function that still runs in its thread although it was canceled.

    ``subject`` names the function's owner for messages: a component and its key, or a workflow and a run's id.
    """

    component: str
    subject: str
    name: str
    deadline: float

    def describe(self) -> str:
        """Return a message that says what has happened and what to do."""
        return (
            f"the thread of {self.name}() still runs {time.monotonic() - self.deadline:.0f} s after its time limit, "
            "and cannot be stopped: give its blocking calls a timeout, or use a task with process=True"
        )


current_place: Final[ContextVar[ThreadPlace | None]] = ContextVar("quorate.place", default=None)
"""The place in the thread pool that the running function holds, or that an attempt has reserved for its step."""


type _Work = tuple[ThreadPlace, Callable[[], None], Callable[[], object], Callable[[], str]]


@final
class ThreadPool:
    """Runs at most ``count`` plain functions at a time. ``name`` is the prefix of its threads' names."""

    def __init__(self, name: str, count: int, component_max: int) -> None:
        self.count: Final = count
        self.component_max: Final = component_max
        """How many functions of one component may be running, including functions that are blocked in ``q.wait()``."""
        self.canceled: Final[dict[ThreadPlace, LateThread]] = {}
        """The functions that were canceled, but still run in their threads."""
        self.activity: Final = ThreadActivity()
        self.on_lent: Callable[[int], None] = lambda change: None
        """Called with 1 when a function lends its place, and with -1 when that ends."""
        self.has_session: Callable[[], bool] = lambda: True
        """Returns whether the worker's session is certainly alive."""
        self._thread_names = (f"{name}_{number}" for number in itertools.count())
        self._loop = asyncio.get_running_loop()
        self._queues: dict[str, deque[ThreadPlace]] = {}
        """For each component, its pending requests for a place in the pool. The first component is served next.

        The limits on waiting invocations and on attempts bound the length of each queue.
        """
        self._held_counts = Counter[str]()
        self._unmeasured_starts: dict[ThreadPlace, float] = {}
        """The places in the pool that were granted since the wait for the GIL was last measured.

        Each has the weight with which it counts toward ``_unmeasured_limit``.
        """
        self._start_weights: dict[tuple[str, str], float] = {}
        """By component and function name, how much a start counts toward ``_unmeasured_limit``.

        Each weight is 1 or ``QUICK_FUNCTION_WEIGHT``. Written by the threads.
        """
        self._unmeasured_limit = STARTS_PER_MEASUREMENT_MAX
        """How many functions may start before the wait for the GIL has to be measured again."""
        self._gil_wait_seconds = 0.0
        """The moving average of the loop's wait for the GIL."""
        self._next_measurement_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()
        """Guards the next four attributes, which the threads share with the event loop."""
        self._work: deque[_Work] = deque()
        self._idle: dict[queue.SimpleQueue[None], None] = {}
        """The idle threads, each represented by the queue on which it waits to be woken."""
        self._is_wakeup_pending = False
        self._is_closed = False

    def close(self) -> None:
        """End the idle threads now, and the others when their functions return."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.popitem()[0].put(None)

    @property
    def is_busy(self) -> bool:
        """Whether any function holds a place in the pool. Safe to read from any thread."""
        return bool(self._held_counts)

    def overdue(self) -> list[LateThread]:
        """Return the functions that have outlived their time limits, oldest first."""
        return [thread for thread in self.canceled.values() if thread.deadline <= time.monotonic()]

    def describe_overdue(self, subject: str) -> str:
        """Describe a function of a key or a run that has outlived its time limit, or return an empty string."""
        return next((thread.describe() for thread in self.overdue() if thread.subject == subject), "")

    # Places in the pool

    async def acquire(self, component: str, name: str) -> ThreadPlace:
        """Wait until the function ``name`` of a component may run in a thread, and return its place in the pool.

        The caller must release the place.
        """
        place = ThreadPlace(component, name, self._loop.create_future())
        self._queues.setdefault(component, deque()).append(place)
        self._grant()
        try:
            await place.granted
        except asyncio.CancelledError:
            if place in (places := self._queues.get(component, deque())):
                places.remove(place)
                if not places:
                    del self._queues[component]
            self.release(place)
            raise
        return place

    async def acquire_in_session(self, component: str, name: str) -> ThreadPlace:
        """Like :meth:`acquire`, but raise NoQuorum if another worker may have taken over during the wait."""
        had_session = self.has_session()
        place = await self.acquire(component, name)
        if had_session and not self.has_session():
            self.release(place)
            raise NoQuorum("the worker lost contact with the cluster before the function began: try again")
        return place

    def release(self, place: ThreadPlace) -> None:
        """Free a place for the next function. Repeating this does nothing."""
        state, place.state = place.state, "free"
        if state == "held":
            self._vacate(place)
        elif state == "lent":
            self.on_lent(-1)

    def take_back(self, place: ThreadPlace) -> None:
        """Undo :meth:`lend` at once, even if more than ``count`` functions then run.

        The function must not wait for a free place, because it may hold a lock that other threads need.
        """
        if place.state == "lent":
            place.state = "held"
            self._held_counts[place.component] += 1
            self.on_lent(-1)

    def lend(self, place: ThreadPlace) -> None:
        """Let another function use this place in the pool while its holder is blocked, until :meth:`take_back`."""
        if place.state == "held":
            place.state = "lent"
            self._vacate(place)
            self.on_lent(1)

    def _vacate(self, place: ThreadPlace) -> None:
        self._held_counts[place.component] -= 1
        self._unmeasured_starts.pop(place, None)
        if not self._held_counts[place.component]:
            del self._held_counts[place.component]
        self._grant()

    def _grant(self) -> None:
        while self._queues and self._held_counts.total() < self.count:
            # A component that holds no place in the pool gets one even if the GIL is contended, so that busy components
            # cannot starve it.
            component = next(iter(self._queues))
            if component in self._held_counts and not self._can_start_thread():
                if (
                    unserved_component := next((name for name in self._queues if name not in self._held_counts), None)
                ) is None:
                    self._grant_later()
                    return
                component = unserved_component
            places = self._queues.pop(component)
            place = places.popleft()
            if places:
                self._queues[component] = places
            if not place.granted.cancelled():
                place.state, place.granted_at = "held", time.monotonic()
                self._held_counts[component] += 1
                self._unmeasured_starts[place] = self._start_weights.get((component, place.name), 1.0)
                place.granted.set_result(None)

    def _grant_later(self) -> None:
        def grant() -> None:
            self._timer = None
            self._grant()

        if self._timer is None:
            self._timer = self._loop.call_later(max(self._next_measurement_at - time.monotonic(), 0.001), grant)

    def _can_start_thread(self) -> bool:
        """Return whether another thread may start without making the event loop wait too long for the GIL."""
        if (
            sum(self._unmeasured_starts.values()) >= self._unmeasured_limit
            and (now := time.monotonic()) >= self._next_measurement_at
        ):
            measured = [
                place
                for place in self._unmeasured_starts
                if place.has_begun or now > place.granted_at + BEGIN_WAIT_SECONDS
            ]
            if measured or not self._unmeasured_starts:
                for place in measured:
                    del self._unmeasured_starts[place]
                self._measure_gil_wait()
        return sum(self._unmeasured_starts.values()) < self._unmeasured_limit

    def _measure_gil_wait(self) -> None:
        """Release the GIL, measure how long it takes to get it back, and limit further starts accordingly."""
        began, used, interval = time.monotonic(), time.process_time(), sys.getswitchinterval()
        time.sleep(1e-5)
        # On a busy machine, the measured time also includes waiting for a processor. This process uses no CPU time
        # during that wait, so cap the result by a multiple of the CPU time that it has used.
        seconds = min(time.monotonic() - began, 8 * (time.process_time() - used))
        self._gil_wait_seconds += (min(seconds, 8 * interval) - self._gil_wait_seconds) / 4
        if self._gil_wait_seconds > GIL_WAIT_INTERVALS_MAX * interval:
            self._unmeasured_limit, self._next_measurement_at = 0, time.monotonic() + min(4 * seconds, 1.0)
        else:
            self._unmeasured_limit = STARTS_PER_MEASUREMENT_MAX if seconds < interval else 1

    # Threads

    def start(
        self,
        place: ThreadPlace,
        function: Callable[[], None],
        on_end: Callable[[], object],
        describe: Callable[[], str],
    ) -> None:
        """Call ``function`` in a thread, and then ``on_end`` in the event loop. ``function`` must not raise.

        ``describe`` returns a name of the call for the log.
        """
        place.is_used = True
        with self._lock:
            self._work.append((place, function, on_end, describe))
            try:
                self._wake_thread()
            except RuntimeError as error:
                self._work.pop()
                raise Overloaded(
                    f"cannot start a thread ({error}): lower threads=, or raise the system's limit"
                ) from None

    def _wake_thread(self) -> None:
        """Wake or start a thread for the waiting work, unless one is already on its way.

        That thread wakes the next one if work remains. So quick functions can share a few threads.
        """
        if self._work and not self._is_wakeup_pending:
            if self._idle:
                self._idle.popitem()[0].put(None)  # the most recently used thread, so that the others can time out
            else:
                threading.Thread(target=self._run_thread, name=next(self._thread_names)).start()
            self._is_wakeup_pending = True

    def _run_thread(self) -> None:
        wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        clock = thread_clock()
        work = self._take_work(wakeups, was_woken=True)
        while work is not None or self._wait_for_wakeup(wakeups):
            if work is None:
                work = self._take_work(wakeups, was_woken=True)
                continue
            place, function, on_end, describe = work
            place.has_begun = True
            used = self.activity.run(function, describe, clock)
            if place.name:
                is_light = used < sys.getswitchinterval()
                self._start_weights[place.component, place.name] = QUICK_FUNCTION_WEIGHT if is_light else 1.0
            # Take more work or become idle before on_end runs. Otherwise the event loop would find no idle thread, and
            # would start a new one for the next function.
            work = self._take_work(wakeups)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(on_end)
            del function, on_end, describe  # an idle thread keeps no arguments alive
        _close_django_connections()

    def _take_work(self, wakeups: queue.SimpleQueue[None], *, was_woken: bool = False) -> _Work | None:
        """Return the oldest waiting work. If there is none, register the calling thread as idle and return None."""
        with self._lock:
            if was_woken:
                self._is_wakeup_pending = False
            if not self._work:
                self._idle[wakeups] = None
                return None
            work = self._work.popleft()
            # RuntimeError means that no new thread can start. The remaining work then waits for an existing thread.
            with contextlib.suppress(RuntimeError):
                self._wake_thread()
            return work

    def _wait_for_wakeup(self, wakeups: queue.SimpleQueue[None]) -> bool:
        """Wait for work as an idle thread. Returns False if none has come in time, and the thread should end."""
        try:
            wakeups.get(timeout=0 if self._is_closed else IDLE_SECONDS)
        except queue.Empty:
            with self._lock:
                if self._idle.pop(wakeups, False) is None:
                    return False
            wakeups.get()
        return True


def _close_django_connections() -> None:
    """Close this thread's Django connections. Reference cycles would keep them open long after the thread ends."""
    handler = getattr(sys.modules.get("django.db"), "connections", None)
    if handler is not None and sys.modules["django.conf"].settings.configured:
        for connection in handler.all(initialized_only=True):
            with contextlib.suppress(Exception):  # a broken connection must not keep the others open
                connection.close()


@final
class StepThreads:
    """Reserves places in the thread pool for the steps of one workflow.

    An attempt reserves its place before it starts, so that the wait does not count toward its timeout. ``count``
    allows more attempts at a time than a component usually has.
    """

    def __init__(self, threads: ThreadPool, workflow: str, deadlines: Deadlines, count: int = 0) -> None:
        self._threads, self._deadlines = threads, deadlines
        self._workflow = workflow
        self._attempt_limit = asyncio.Semaphore(max(threads.component_max, count))
        self._places: set[ThreadPlace] = set()

    async def acquire(self, step: str) -> None:
        """Wait for a place in the pool for a step, and store it in ``current_place`` of the current asyncio task."""
        await self._attempt_limit.acquire()
        try:
            place = await self._threads.acquire(self._workflow, step)
        except asyncio.CancelledError:
            self._attempt_limit.release()
            raise
        current_place.set(place)
        self._places.add(place)
        self._deadlines.add(time.monotonic() + UNUSED_PLACE_SECONDS, self._release_if_unused, place)

    def _release_if_unused(self, place: ThreadPlace) -> None:
        if not place.is_used and place.state == "held":
            self._threads.release(place)

    def release(self) -> None:
        """Release the place in the pool that :meth:`acquire` reserved in the current asyncio task."""
        self._attempt_limit.release()
        # If the garbage collector closes the attempt's coroutine, this runs in another context. `current_place` is then
        # not the attempt's place.
        if (place := current_place.get()) in self._places:
            self._places.remove(place)
            self._deadlines.remove(place)
            self._threads.release(place)
