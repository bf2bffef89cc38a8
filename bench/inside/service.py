"""One process of a service. It takes its orders as lines of JSON, each the name of a method, and answers them."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any

import quorate
import quorate.aio
from common.nodes import FOLLOWER, LEADER, url_of
from common.processes import TIMEOUT

RATE, BURST = 100, 200
"""The limit of each key under traffic. At 1,000 hits a second on 1,000 keys, the busiest key exceeds it."""
TICK_SECONDS = 0.02
"""A process wakes up this often for the hits that are due."""
BATCHES = 40

type Call = Callable[[str], Any]


def names(count: int) -> list[str]:
    return [f"customer-{number}" for number in range(count)]


def median_of_batches(batch: Callable[[], object], calls: int) -> float:
    """Return the processor time of a call in this thread, in µs. The first two batches do not count."""
    times = []
    for _ in range(2 + BATCHES):
        began = time.thread_time()
        batch()
        times.append(1e6 * (time.thread_time() - began) / calls)
    return statistics.median(times[2:])


class Service:
    """What the services with Quorate and with Redis have in common."""

    batch_calls = 1000
    warming_threads = 64

    def call_of(self, kind: str, name: str, keys: int) -> Call:
        raise NotImplementedError

    def repeat(self, kind: str, name: str, keys: int) -> float:
        """Make a call for each key in turn, without a pause."""
        call, all_keys = self.call_of(kind, name, keys), names(keys)
        with ThreadPoolExecutor(self.warming_threads) as pool:  # concurrent first calls share their commits
            list(pool.map(call, all_keys * 2))
        turns = itertools.cycle(itertools.batched(all_keys, self.batch_calls, strict=True))
        return median_of_batches(lambda: [call(key) for key in next(turns)], self.batch_calls)

    def traffic(self, kind: str, name: str, keys: int, rate: float, seconds: float) -> dict[str, float]:
        """Make calls at random times, for keys with Zipf's distribution. The kind "nothing" shows what that costs."""
        call = (lambda key: True) if kind == "nothing" else self.call_of(kind, name, keys)
        weights = [1 / rank for rank in range(1, keys + 1)]
        count = round(rate * seconds)
        arrivals = sorted(random.uniform(0, seconds) for _ in range(count))
        times, allowed, began = [], 0, time.monotonic()
        for arrival, key in zip(arrivals, random.choices(names(keys), weights, k=count), strict=True):
            if (pause := began + arrival // TICK_SECONDS * TICK_SECONDS - time.monotonic()) > 0:
                time.sleep(pause)
            before = time.perf_counter()
            allowed += bool(call(key))
            times.append(time.perf_counter() - before)
        time.sleep(max(began + seconds - time.monotonic(), 0.0))
        return {"calls": count, "allowed": allowed, "median": 1e6 * statistics.median(times)}


class WithQuorate(Service):
    def __init__(self, stack: ExitStack, members: dict[str, str], folder: str, name: str | None) -> None:
        self.connect: Callable[[], quorate.Client]
        if name is None:
            self.connect = lambda: quorate.connect(url_of(members), timeout=TIMEOUT)
        else:
            config = LEADER if name == "a" else FOLLOWER
            node = stack.enter_context(quorate.Node(name, members=members, data_dir=f"{folder}/{name}", config=config))
            node.wait_ready(TIMEOUT)
            self.connect = node.client
        self.client = self.connect()
        self.cache = self.client.cache("users", str)
        stack.callback(lambda: self.client.close())

    def begin_again(self) -> None:
        """End everything that earlier orders have begun."""
        self.client.close()
        self.client = self.connect()
        self.client.wait_ready(TIMEOUT)

    def call_of(self, kind: str, name: str, keys: int, client: Any = None) -> Call:
        client = client or self.client
        if kind == "get":
            self.client.put_many(dict.fromkeys(names(keys), b"value"))
            return lambda key: client.get(key, consistency="local")
        if kind == "cache":
            cache = client.cache(name, str)
            return lambda key: cache.get(key)
        rate, burst = (RATE, BURST) if kind == "limited hit" else (10**7, 10**8)
        limiter = client.limiter(name, rate=rate, burst=burst, timeout=TIMEOUT)
        return lambda key: limiter.hit(key)

    def repeat_in_task(self, kind: str, name: str, keys: int) -> float:
        """Like `repeat`, with asyncio."""
        call, all_keys = self.call_of(kind, name, keys, quorate.aio.Client(self.client._core)), names(keys)

        async def batch(some_keys: Any) -> None:
            for key in some_keys:
                await call(key)

        async def warm_up() -> None:
            for _ in range(2):
                await asyncio.gather(*map(call, all_keys))

        with asyncio.Runner() as loop:
            loop.run(warm_up())
            turns = itertools.cycle(itertools.batched(all_keys, self.batch_calls, strict=True))
            return median_of_batches(lambda: loop.run(batch(next(turns))), self.batch_calls)

    def revision(self) -> int:
        revision: int = self.client.put("revision", b"")
        return revision

    def fill_cache(self, keys: int) -> None:
        self.cache = self.client.cache("users", str)
        while not self.cache.stats().is_leased:
            self.cache.get("first")
        for key in names(keys):
            self.cache.get(key)

    def write(self, kind: str, count: int) -> float:
        """Return the median time of puts or invalidations in µs."""
        write: Call = self.cache.invalidate if kind == "invalidate" else lambda key: self.client.put(key, b"")
        times = []
        for key in names(count):
            began = time.perf_counter()
            write(key)
            times.append(time.perf_counter() - began)
        return 1e6 * statistics.median(times)

    def open_idle(self, kind: str) -> None:
        """Use something once, and keep it."""
        if kind == "cache":
            self.fill_cache(1)
        elif kind == "limiter":
            self.call_of("limited hit", "idle", 1)("customer")
        elif kind == "watch":
            self.client.session(3.0)
            threading.Thread(target=asyncio.run, args=(self._watch(),), daemon=True).start()

    async def _watch(self) -> None:
        """Wait in a task, which costs less than waiting in a thread."""
        with suppress(quorate.QuorateError):  # the client is closed
            await quorate.aio.Client(self.client._core).watch("quiet").next()


class WithRedis(Service):
    batch_calls = 50
    warming_threads = 1

    def __init__(self, port: int) -> None:
        self.port = port

    def call_of(self, kind: str, name: str, keys: int) -> Call:
        import limits
        import redis
        from redis.cache import CacheConfig

        if kind in ("get", "cache"):
            redis.Redis("127.0.0.1", self.port).mset(dict.fromkeys(names(keys), b"value"))
            config = CacheConfig(max_size=keys) if kind == "cache" else None
            client = redis.Redis("127.0.0.1", self.port, protocol=3, cache_config=config)
            return lambda key: client.get(key)
        storage = limits.storage.storage_from_string(f"redis://127.0.0.1:{self.port}")
        limiter = limits.strategies.FixedWindowRateLimiter(storage)  # its cheapest strategy
        limit = limits.RateLimitItemPerSecond(RATE if kind == "limited hit" else 10**7)
        return lambda key: limiter.hit(limit, name, key)


def serve(place: dict[str, Any]) -> None:
    """Answer orders until the standard input ends."""
    with ExitStack() as stack:
        service = WithRedis(**place) if "port" in place else WithQuorate(stack, **place)
        print("null", flush=True)
        for method, arguments in map(json.loads, sys.stdin):
            print(json.dumps(getattr(service, method)(*arguments)), flush=True)
