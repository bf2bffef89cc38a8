"""Percentiles of calls that arrive at a fixed rate, with many active keys: `python -m bench latency`.

A worker activates 100,000 keys. For each kind of call, 64 callers first find its capacity. Then calls of random keys
arrive at half of that rate, whether or not earlier ones have ended, and each is timed from the moment at which it was
due. Each call has its own task in both parts, which costs about as much as a read. The pauses of the worker's garbage
collector are timed meanwhile, and at the end those of its stop. Uses uvloop if it is installed.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import gc
import importlib.util
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import quorate.app as q
from common.output import machine, table
from common.processes import MAIN, child, receive, resident_bytes
from quorate.testing import ProcessCluster

COMMAND: Final = (MAIN, "latency")
CALLERS: Final = 64
TICK_SECONDS: Final = 0.001
"""The calls that are due within this time start together, because the timers of an event loop are no finer."""

app = q.App("latency")
pauses: list[float] = []


@app.sharded(slots=64, max_active=1_000_000)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self) -> int:
        total = await self.state.get(int, default=0) + 1
        await self.state.put(total)
        return total

    @q.read
    async def show(self) -> int:
        return await self.state.get(int, default=0)


@app.singleton
class Probe(q.Component[None]):
    @q.call
    async def call_locally(self, method: str, keys: int, seconds: float) -> dict[str, float]:
        return await measure_method(method, keys, seconds)

    @q.call
    async def take_pauses(self) -> list[float]:
        recent, pauses[:] = pauses[:], []
        return recent


async def repeat(call: Callable[[], Awaitable[Any]], is_over: Callable[[int], bool]) -> int:
    count = 0

    async def keep_calling() -> None:
        nonlocal count
        while not is_over(count):
            count += 1
            await call()

    await asyncio.gather(*(keep_calling() for _ in range(CALLERS)))
    return count


async def measure_method(method: str, keys: int, seconds: float) -> dict[str, float]:
    def call() -> Any:
        return getattr(Counter.at(str(int(random.random() * keys)), timeout=60), method)()

    async def timed(due: float) -> None:
        await call()
        latencies.append(time.perf_counter() - due)

    start = time.perf_counter()
    latencies: list[float] = []
    count = await repeat(lambda: asyncio.create_task(timed(0.0)), lambda _: time.perf_counter() > start + seconds / 4)
    rate = count / (time.perf_counter() - start) / 2
    latencies.clear()
    tasks: set[asyncio.Task[None]] = set()
    start, started = time.perf_counter(), 0
    for tick in range(1, int(seconds / TICK_SECONDS)):
        due = start + tick * TICK_SECONDS
        await asyncio.sleep(0)  # also when it is late, or the calls would not run until it has caught up
        while (early := due - time.perf_counter()) > 0:
            await asyncio.sleep(early if early > TICK_SECONDS else 0)
        while started < rate * tick * TICK_SECONDS:
            started += 1
            tasks.add(task := asyncio.create_task(timed(due)))
            task.add_done_callback(tasks.discard)
    await asyncio.gather(*tasks)
    latencies.sort()
    return {"rate": rate} | {
        f"p{percent:g}": latencies[int(len(latencies) * percent / 100)] for percent in (50, 99, 99.9)
    }


def time_pause(began: list[float], phase: str, info: dict[str, int]) -> None:
    if phase == "start":
        began[:] = [time.perf_counter()]
    elif (seconds := time.perf_counter() - began[0]) > 0.001:
        pauses.append(seconds)


async def time_passes(passes: list[float]) -> None:
    while True:
        began = time.perf_counter()
        await asyncio.sleep(0)
        passes.append(time.perf_counter() - began)


async def work(url: str, keys: int, is_frozen: bool) -> None:
    async with app.run(url, stop_seconds=0, ttl=60):
        numbers = iter(range(keys))
        await repeat(lambda: Counter.at(str(next(numbers)), timeout=60).add(), lambda count: count >= keys)
        if is_frozen:
            gc.freeze()
        gc.callbacks.append(functools.partial(time_pause, []))
        print(json.dumps("ready"), flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        watching = asyncio.create_task(time_passes(passes := list[float]()))
        await asyncio.sleep(0)
    await asyncio.sleep(0)
    watching.cancel()
    print(json.dumps(max(passes)), flush=True)


async def measure(url: str, keys: int, seconds: float) -> list[list[str]]:
    lines = []
    async with app.connect(url):
        probe = Probe.at(timeout=600)
        for place, call in ("local", probe.call_locally), ("remote", measure_method):
            for name, method in ("read", "show"), ("stored call", "add"):
                await probe.take_pauses()
                result = await call(method, keys, seconds)
                recent = await probe.take_pauses()
                rate = result.pop("rate")
                percentiles = [f"{value * 1000:.2f}" for value in result.values()]
                longest = f"{max(recent, default=0) * 1000:.0f}"
                lines.append([f"{place} {name}", f"{rate:,.0f}", *percentiles, str(len(recent)), longest])
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=8.0, help="length of each measurement")
    parser.add_argument("--freeze", action="store_true", help="call gc.freeze() in the worker once its keys are active")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    run = importlib.import_module("uvloop").run if importlib.util.find_spec("uvloop") else asyncio.run
    if options.worker:
        run(work(options.worker, options.keys, options.freeze))
        return
    with ProcessCluster(3) as cluster, child([*COMMAND, *sys.argv[1:], "--worker", cluster.url]) as worker:
        receive(worker)
        lines = run(measure(cluster.url, options.keys, options.seconds))
        memory = resident_bytes(worker.pid)
        print(file=worker.stdin, flush=True)
        stop_pause = receive(worker)
    head = ["", "calls a second", "p50, ms", "p99, ms", "p99.9, ms", "collections over 1 ms", "longest, ms"]
    print(f"{machine()}; {options.keys:,} keys in {memory >> 20} MiB\n\n{table(head, lines)}")
    print(f"\nThe longest pass of the event loop while the worker stopped took {stop_pause * 1000:.0f} ms.")
