"""Timed loops that work with any client library, and the statistics of their samples."""

from __future__ import annotations

import asyncio
import itertools
import math
import statistics
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

VALUE = bytes(100)
KEYS = 1000
HOLD_SECONDS = 0.001
"""How long a contender holds a lock: long enough for the previous holder to queue up again."""
FIRST_HOLD_SECONDS = 0.15
"""How long the first holder waits for all contenders to queue up."""
TIMEOUT = 30.0


@dataclass
class Samples:
    """The seconds that each operation took, and the seconds that all of them took together."""

    times: list[float]
    elapsed: float = 0.0


def p99(times: Sequence[float]) -> float:
    return sorted(times)[math.ceil(len(times) * 0.99) - 1]


def quantiles(times: Sequence[float]) -> dict[str, float]:
    """Return p50 and p99 of times in seconds, in microseconds."""
    return {"p50_us": statistics.median(times) * 1e6, "p99_us": p99(times) * 1e6}


def median_round(rounds: Sequence[dict[str, Any]], by: str) -> dict[str, Any]:
    """Return the round in which the figure ``by`` has its median."""
    return sorted(rounds, key=lambda figures: figures[by])[len(rounds) // 2]


def key(number: int) -> str:
    return f"key-{number % KEYS:012d}"


def time_calls(work: Callable[[int], object], count: int) -> list[float]:
    """Call ``work`` with the numbers below ``count``, and return the seconds of each call."""
    times = []
    for number in range(count):
        start = time.perf_counter()
        work(number)
        times.append(time.perf_counter() - start)
    return times


def repeat_for(work: Callable[[int], object], seconds: float) -> Samples:
    """Call ``work`` with 0, 1, 2, … until the time is up."""
    times: list[float] = []
    start = now = time.perf_counter()
    while now - start < seconds:
        work(len(times))
        previous, now = now, time.perf_counter()
        times.append(now - previous)
    return Samples(times, now - start)


async def lock_and_release(lock: Any, seconds: float) -> Samples:
    """Acquire and release an uncontended asyncio lock until the time is up."""
    await lock.acquire()  # opens a session, if the library has one
    await lock.release()
    times: list[float] = []
    start = now = time.perf_counter()
    while now - start < seconds:
        await lock.acquire()
        await lock.release()
        previous, now = now, time.perf_counter()
        times.append(now - previous)
    return Samples(times, now - start)


async def flood_with_tasks(put: Callable[[str, bytes], Awaitable[Any]], window: int, seconds: float) -> Samples:
    """Keep ``window`` puts outstanding, each awaited by a task of its own."""
    times: list[float] = []
    # Open the connections and grow the queues before the clock starts.
    await asyncio.gather(*(put(key(number), VALUE) for number in range(window)))
    start = time.perf_counter()
    end = start + seconds

    async def work(own_key: str) -> None:
        now = time.perf_counter()
        while True:
            await put(own_key, VALUE)
            previous, now = now, time.perf_counter()
            times.append(now - previous)
            if now >= end:
                return

    await asyncio.gather(*(work(key(number)) for number in range(window)))
    return Samples(times, time.perf_counter() - start)


async def lock_with_tasks(make_lock: Callable[[str], Any], tasks: int, seconds: float) -> Samples:
    """Let each task create, acquire and release locks with ever new names."""
    orders = itertools.count()

    async def use(*_: object) -> None:
        async with make_lock(f"order-{next(orders)}"):
            pass

    return await flood_with_tasks(use, tasks, seconds)


def lock_with_threads(use: Callable[[str], object], threads: int, seconds: float) -> Samples:
    """Let each thread call ``use`` with ever new names of locks, for a library without asyncio."""
    starts: list[float] = []
    ready = threading.Barrier(threads, lambda: starts.append(time.perf_counter()), TIMEOUT)

    def work(thread: int) -> list[float]:
        use(f"first-{thread}")  # opens a connection and a session
        ready.wait()
        left = starts[0] + seconds - time.perf_counter()
        return repeat_for(lambda number: use(f"order-{thread}-{number}"), left).times

    with ThreadPoolExecutor(threads) as pool:
        times = list(itertools.chain.from_iterable(pool.map(work, range(threads))))
        return Samples(times, time.perf_counter() - starts[0])


def flood_with_callbacks(
    start_put: Callable[[str, bytes, Callable[[], None]], Any], window: int, seconds: float
) -> Samples:
    """Keep ``window`` puts outstanding. The callback of each put, in any thread, starts the next one."""
    times: list[float] = []
    finished = threading.Semaphore(0)
    start = time.perf_counter()
    end = start + seconds

    def put(number: int) -> None:
        sent = time.perf_counter()

        def on_reply() -> None:
            now = time.perf_counter()
            times.append(now - sent)
            if now < end:
                put(number + window)
            else:
                finished.release()

        start_put(key(number), VALUE, on_reply)

    for number in range(window):
        put(number)
    for _ in range(window):
        if not finished.acquire(timeout=TIMEOUT):
            raise TimeoutError(f"a put got no reply within {TIMEOUT:g} s")
    return Samples(times, time.perf_counter() - start)


class _HandOvers:
    """Times each hand-over of a lock, from the call of release to the next holder's running code.

    After a release, a contender waits until another one has had the lock. Otherwise it could take the lock right back.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.start = time.perf_counter()
        self.end = math.inf
        self.released_at = 0.0
        self.holder = -1
        self.times: list[float] = []

    def acquired(self, contender: int) -> float:
        """Record a new holder, and return how long it should hold the lock."""
        now = time.perf_counter()
        is_first = self.holder < 0
        if not is_first and self.holder != contender and (now < self.end or not self.times):
            self.times.append(now - self.released_at)
        self.holder = contender
        return FIRST_HOLD_SECONDS if is_first else HOLD_SECONDS

    def releasing(self) -> None:
        """Record that the holder is about to release the lock. The first release starts the clock."""
        self.released_at = time.perf_counter()
        if self.end == math.inf:
            self.end = self.released_at + self.seconds

    def is_over(self) -> bool:
        return time.perf_counter() > self.end

    def samples(self) -> Samples:
        return Samples(self.times, time.perf_counter() - self.start)


def contend_with_threads(make_lock: Callable[[], Any], contenders: int, seconds: float) -> Samples:
    """Time the hand-overs between threads, each of which has its own lock object."""
    hand_overs = _HandOvers(seconds)
    changed = threading.Condition()
    errors: list[BaseException] = []

    def work(contender: int) -> None:
        try:
            lock = make_lock()
            while not hand_overs.is_over():
                lock.acquire()
                with changed:
                    hold_seconds = hand_overs.acquired(contender)
                    changed.notify_all()
                time.sleep(hold_seconds)
                hand_overs.releasing()
                lock.release()
                with changed:
                    if not changed.wait_for(lambda: hand_overs.holder != contender or hand_overs.is_over(), TIMEOUT):
                        raise TimeoutError(f"no contender got a released lock within {TIMEOUT:g} s")
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(contenders)]
    for thread in threads:
        thread.start()
    for thread in threads:
        # The last holder waits for a successor, and no other contender wakes it when the time is up.
        while thread.is_alive() and time.perf_counter() < hand_overs.start + seconds + 2 * TIMEOUT:
            thread.join(0.05)
            with changed:
                changed.notify_all()
    if errors:
        raise errors[0]
    return hand_overs.samples()
