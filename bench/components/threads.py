"""Plain functions in threads and in child processes: `python -m bench threads`."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable

import quorate.aio
import quorate.app as q
from common.output import machine

app = q.App("threads")
attempts: list[None] = []


def add_up(count: int) -> int:
    total = 0
    for number in range(count):
        total += number
    return total


@app.task
def in_thread(count: int) -> int:
    return add_up(count)


@app.task(process=True)
def in_process(count: int) -> int:
    return add_up(count)


@app.task
def compute(pause: float, until: float) -> None:
    attempts.append(None)
    time.sleep(pause)
    while time.time() < until:
        add_up(1000)


@app.sharded(slots=4, state="memory")
class Echo(q.Component[int]):
    @q.call
    async def ping(self) -> None: ...

    @q.call
    def plain(self) -> None: ...


async def rates(options: argparse.Namespace) -> None:
    """Tasks per second that compute in pure Python."""
    rate = {}
    for task in (in_thread, in_process):
        await asyncio.gather(*(task.execute(options.count) for _ in range(4)))  # starts the children
        began = time.perf_counter()
        await asyncio.gather(*(task.execute(options.count) for _ in range(options.tasks)))
        rate[task] = options.tasks / (time.perf_counter() - began)
    threads, processes = rate.values()
    print(f"tasks per second: {threads:.1f} in threads, {processes:.1f} in processes ({processes / threads:.2f} times)")


async def latency(options: argparse.Namespace) -> None:
    """Calls beside 200 steps that compute at once, or only after a pause, when many of them have started."""
    for pause in options.pauses:
        attempts.clear()
        until, seconds, started = time.time() + options.seconds, [], 0
        steps = asyncio.gather(*(compute.execute(pause, until) for _ in range(200)), return_exceptions=True)
        while time.time() < until:
            started = len(attempts)
            for method in (Echo.at(1).ping, Echo.at(1).plain):
                began = time.perf_counter()
                await method()
                seconds.append(time.perf_counter() - began)
            await asyncio.sleep(0.05)
        errors = sum(outcome is not None for outcome in await steps)
        print(
            f"200 steps that compute after {pause:g} s: {len(attempts)} attempts, {started} at first, {errors} errors; "
            f"other calls take {sorted(seconds)[len(seconds) // 2]:.3f} s, and at most {max(seconds):.3f} s"
        )


async def overhead(options: argparse.Namespace) -> None:
    """Processor time for each plain function that does nothing."""

    async def repeat(call: Callable[[], Awaitable[object]], count: int) -> None:
        for _ in range(count):
            await call()

    for name, callers, count, find_call in (
        ("method, 1 caller", 1, 1000, lambda key: Echo.at(key).plain),
        ("method, 32 callers", 32, 100, lambda key: Echo.at(key).plain),
        ("task, 32 callers", 32, 30, lambda key: lambda: in_thread.execute(0)),
    ):
        began = time.process_time()
        await asyncio.gather(*(repeat(find_call(key), count) for key in range(callers)))
        print(f"plain {name}: {(time.process_time() - began) / callers / count * 1e6:.0f} us of processor time")


def main() -> None:
    parts = {part.__name__: part for part in (rates, latency, overhead)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--tasks", type=int, default=40, help="how many tasks measure a rate")
    parser.add_argument("--count", type=int, default=4_000_000, help="how many numbers each of them adds up")
    parser.add_argument("--seconds", type=float, default=20.0, help="how long the 200 steps compute")
    parser.add_argument("--pauses", type=float, nargs="+", default=[0.0, 0.5], help="how long they sleep before")
    options = parser.parse_args()

    async def measure() -> None:
        async with quorate.aio.local() as client, app.run(client), app.connect(client):
            for name in options.only:
                await parts[name](options)

    print(machine())
    asyncio.run(measure())
