"""The threads of one worker: which plain function may start, and in which thread.

A function needs a *place*. Components take turns for places, and none is given while threads that compute in Python
keep the event loop waiting for the GIL. Only the event loop changes the places.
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
from typing import Final, Literal, NamedTuple, TypeAlias, final

__all__ = ["LateThread", "StepThreads", "ThreadPlace", "ThreadPool", "current_place"]

IDLE_SECONDS: Final = 10.0
"""A thread without work ends after this long, and with it the connections that libraries keep for each thread."""
UNTESTED_MAX: Final = 2
"""How many functions may start before the event loop measures what they cost it."""
LIGHT_WEIGHT: Final = 1 / 8
"""How much a function counts toward that if its last call used less processor time than one switch interval."""
WAIT_INTERVALS_MAX: Final = 1.6
"""How long the loop may wait for the GIL on average, in switch intervals. Each computing thread adds about one."""
LAPSE_SECONDS: Final = 1.0
"""An attempt loses a place that it has not used after this long, because it may wait for code that needs one."""
RESERVED_SECONDS: Final = 0.1
"""A place whose function has not begun after this long no longer holds up the next measurement."""


@final
class ThreadPlace:
    """The right to run one function: "queued", then "held" ("lent" while it waits for Quorate), then "free"."""

    def __init__(self, component: str, name: str, granted: asyncio.Future[None]) -> None:
        self.component: Final = component
        self.name: Final = name
        self.granted: Final = granted
        self.state: Literal["queued", "held", "lent", "free"] = "queued"
        self.granted_at = math.inf
        self.is_used = False
        self.has_begun = False
        """Set by the thread."""


class LateThread(NamedTuple):
    """A function that still runs although it was canceled. ``subject`` is its component with its key."""

    component: str
    subject: str
    name: str
    deadline: float

    def describe(self) -> str:
        """Return what has happened, and what helps."""
        return (
            f"the thread of {self.name}() still runs {time.monotonic() - self.deadline:.0f} s after its time limit, "
            "and cannot be stopped: give its blocking calls a timeout, or use a task with process=True"
        )


current_place: Final[ContextVar[ThreadPlace | None]] = ContextVar("quorate.place", default=None)
"""The place of the running function, or the one that an attempt has reserved for its step."""


_Work: TypeAlias = tuple[ThreadPlace, Callable[[], None], Callable[[], object]]


@final
class ThreadPool:
    """Runs at most ``count`` plain functions at a time. ``name`` begins the names of its threads."""

    def __init__(self, name: str, count: int, component_max: int) -> None:
        self.count: Final = count
        self.component_max: Final = component_max
        """How many functions of one component may have begun, including those that wait for Quorate."""
        self.canceled: Final[dict[ThreadPlace, LateThread]] = {}
        self._names = (f"{name}_{number}" for number in itertools.count())
        self._loop = asyncio.get_running_loop()
        self._queues: dict[str, deque[ThreadPlace]] = {}
        """By component, in the order of their turns. Lines and attempts bound their length."""
        self._held = Counter[str]()
        self._untested: dict[ThreadPlace, float] = {}
        """The places that were granted since the last measurement, with their weights."""
        self._weights: dict[tuple[str, str], float] = {}
        """By component and function. Threads write it."""
        self._allowance = UNTESTED_MAX
        self._gil_seconds = 0.0
        """The moving average of the loop's wait for the GIL."""
        self._measure_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()
        """Guards the next four, which the threads share with the event loop."""
        self._work: deque[_Work] = deque()
        self._idle: dict[queue.SimpleQueue[None], None] = {}
        """The bells of the idle threads."""
        self._is_thread_coming = False
        self._is_closed = False

    def close(self) -> None:
        """End the idle threads now, and the others when their functions return."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.popitem()[0].put(None)

    @property
    def is_busy(self) -> bool:
        """Whether a function runs. Any thread may ask."""
        return bool(self._held)

    def overdue(self) -> list[LateThread]:
        """Return the functions that have outlived their time limits, oldest first."""
        return [thread for thread in self.canceled.values() if thread.deadline <= time.monotonic()]

    # Places

    async def acquire(self, component: str, name: str) -> ThreadPlace:
        """Wait for the turn of a component, and return a place for one of its functions. The caller must release it."""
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

    def release(self, place: ThreadPlace) -> None:
        """Give a place to the next function. Repeating this does nothing."""
        self.lend(place)
        place.state = "free"

    def take_back(self, place: ThreadPlace) -> None:
        """Count a thread again. It does not wait for a turn, because it may hold a lock that the others need."""
        if place.state == "lent":
            place.state = "held"
            self._held[place.component] += 1

    def lend(self, place: ThreadPlace) -> None:
        """Stop counting a thread."""
        if place.state == "held":
            place.state = "lent"
            self._held[place.component] -= 1
            self._untested.pop(place, None)
            if not self._held[place.component]:
                del self._held[place.component]
            self._grant()

    def _grant(self) -> None:
        while self._queues and self._held.total() < self.count:
            # A component without a thread always gets one, so that the work of others cannot silence it.
            component = next(iter(self._queues))
            if component in self._held and not self._has_room():
                if (idle := next((name for name in self._queues if name not in self._held), None)) is None:
                    self._grant_later()
                    return
                component = idle
            places = self._queues.pop(component)
            place = places.popleft()
            if places:
                self._queues[component] = places
            if not place.granted.cancelled():
                place.state, place.granted_at = "held", time.monotonic()
                self._held[component] += 1
                self._untested[place] = self._weights.get((component, place.name), 1.0)
                place.granted.set_result(None)

    def _grant_later(self) -> None:
        def grant() -> None:
            self._timer = None
            self._grant()

        if self._timer is None:
            self._timer = self._loop.call_later(max(self._measure_at - time.monotonic(), 0.001), grant)

    def _has_room(self) -> bool:
        """Return whether the event loop can bear another thread."""
        if sum(self._untested.values()) >= self._allowance and (now := time.monotonic()) >= self._measure_at:
            tested = [place for place in self._untested if place.has_begun or now > place.granted_at + RESERVED_SECONDS]
            if tested or not self._untested:
                for place in tested:
                    del self._untested[place]
                self._measure()
        return sum(self._untested.values()) < self._allowance

    def _measure(self) -> None:
        """Give the GIL away, and set the allowance by how long it takes to get it back."""
        began, used, interval = time.monotonic(), time.process_time(), sys.getswitchinterval()
        time.sleep(1e-5)
        # On a busy machine the loop also waits for a processor, but then this process uses none.
        seconds = min(time.monotonic() - began, 8 * (time.process_time() - used))
        self._gil_seconds += (min(seconds, 8 * interval) - self._gil_seconds) / 4
        if self._gil_seconds > WAIT_INTERVALS_MAX * interval:
            self._allowance, self._measure_at = 0, time.monotonic() + min(4 * seconds, 1.0)
        else:
            self._allowance = UNTESTED_MAX if seconds < interval else 1

    # Threads

    def start(self, place: ThreadPlace, function: Callable[[], None], on_end: Callable[[], object]) -> None:
        """Call a function that does not raise in a thread, and then ``on_end`` in the event loop."""
        place.is_used = True
        with self._lock:
            self._work.append((place, function, on_end))
            try:
                self._call_thread()
            except RuntimeError:  # the system has no more threads
                self._work.pop()
                raise

    def _call_thread(self) -> None:
        """Get one thread at a time for the waiting work. It calls the next, unless a quick function frees one first."""
        if self._work and not self._is_thread_coming:
            if self._idle:
                self._idle.popitem()[0].put(None)  # the one that has worked last, so that the others can end
            else:
                threading.Thread(target=self._serve, name=next(self._names)).start()
            self._is_thread_coming = True

    def _serve(self) -> None:
        bell: queue.SimpleQueue[None] = queue.SimpleQueue()
        work = self._take_work(bell, was_called=True)
        while work is not None or self._wait_for_call(bell):
            if work is None:
                work = self._take_work(bell, was_called=True)
                continue
            place, function, on_end = work
            place.has_begun, used = True, time.thread_time()
            function()
            if place.name:
                is_light = time.thread_time() - used < sys.getswitchinterval()
                self._weights[place.component, place.name] = LIGHT_WEIGHT if is_light else 1.0
            work = self._take_work(bell)  # before the loop hears of the end, or it would start another thread
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(on_end)
            del function, on_end  # an idle thread keeps no arguments alive

    def _take_work(self, bell: queue.SimpleQueue[None], *, was_called: bool = False) -> _Work | None:
        """Return the oldest work, or else count the thread as idle."""
        with self._lock:
            if was_called:
                self._is_thread_coming = False
            if not self._work:
                self._idle[bell] = None
                return None
            work = self._work.popleft()
            with contextlib.suppress(RuntimeError):  # the other work then waits for the threads that exist
                self._call_thread()
            return work

    def _wait_for_call(self, bell: queue.SimpleQueue[None]) -> bool:
        """Return whether an idle thread has been called in time."""
        try:
            bell.get(timeout=0 if self._is_closed else IDLE_SECONDS)
        except queue.Empty:
            with self._lock:
                if self._idle.pop(bell, False) is None:
                    return False
            bell.get()
        return True


@final
class StepThreads:
    """The share of one workflow. An attempt reserves its place, so that the wait does not count toward its timeout."""

    def __init__(self, threads: ThreadPool, workflow: str) -> None:
        self._threads = threads
        self._workflow = workflow
        self._attempts = asyncio.Semaphore(threads.component_max)
        self._timers: dict[ThreadPlace, asyncio.TimerHandle] = {}

    async def acquire(self, step: str) -> None:
        """Wait for a place for a step, and make it that of the current task."""
        await self._attempts.acquire()
        try:
            place = await self._threads.acquire(self._workflow, step)
        except asyncio.CancelledError:
            self._attempts.release()
            raise
        current_place.set(place)
        self._timers[place] = asyncio.get_running_loop().call_later(LAPSE_SECONDS, self._lapse, place)

    def _lapse(self, place: ThreadPlace) -> None:
        if not place.is_used and place.state == "held":
            self._threads.release(place)

    def release(self) -> None:
        """End the attempt of the current task."""
        self._attempts.release()
        if (place := current_place.get()) in self._timers:  # the garbage collector may close it in another context
            self._timers.pop(place).cancel()
            self._threads.release(place)
