"""The rate of runs while ended ones are erased, and the costs of very large runs."""

from __future__ import annotations

import asyncio
import importlib
import os
import statistics
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path

from peers.durable.common import PATIENCE, RETENTION, Run
from peers.durable.quorate import Long, Wide, app, worker
from quorate.testing import ProcessCluster

SECONDS = 10.0
RETENTION_SECONDS = 5
ROUNDS = 3
LONG_STEPS = 9000
WIDTHS = {"sleeps": 9000, "children": 4500}


async def print_sustained(
    peers: dict[str, str], minutes: float, load: Callable[[Run, float], Awaitable[float]]
) -> None:
    """Print the rate of the first ten seconds of a system that erases nothing, and then of one that keeps erasing."""
    head = f"| 3 steps, 64 callers, runs a second | nothing is erased | {minutes:g} minutes with a retention of "
    print(
        f"{head}{RETENTION_SECONDS} s | ratio | most keys in the first half, in the second |\n|---|---:|---:|---:|---:|"
    )
    for name, program in peers.items():
        rates, keys = list[list[float]](), list[int]()
        for retention, rounds in ("", 1), (str(RETENTION_SECONDS), max(round(minutes * 60 / SECONDS), 2)):
            os.environ[RETENTION] = retention
            with tempfile.TemporaryDirectory() as folder:
                async with importlib.import_module(f"peers.durable.{name}").serve(program, Path(folder)) as system:
                    run, keys = next(iter(system.styles.values())), []
                    await load(run, 0.1)  # opens connections
                    rates.append([])
                    for _ in range(rounds):
                        rates[-1].append(await load(run, SECONDS))
                        keys += [await system.count_keys()] if system.count_keys else []
        del os.environ[RETENTION]
        peak, lasting = map(statistics.mean, rates)
        sizes = f"{max(keys[: len(keys) // 2]):,}, {max(keys[len(keys) // 2 :]):,}" if keys else "–"
        print(f"| {system.name} | {peak:,.0f} | {lasting:,.0f} | {lasting / peak:.2f} | {sizes} |", flush=True)
    print()


async def time_wide_run(kind: str, count: int) -> float:
    began = time.perf_counter()
    run = Wide.at(uuid.uuid4().hex, timeout=PATIENCE)
    await run.start((kind, count))
    assert await run.result(timeout=PATIENCE) == count
    return (time.perf_counter() - began) / count


async def time_wakes(url: str) -> list[float]:
    """Return the seconds from a signal to the end of a run that has to be replayed, with one step and with many."""
    runs = [(Long.at(uuid.uuid4().hex, timeout=PATIENCE), steps) for steps in (1, 1, LONG_STEPS)]
    with worker(url):
        for run, steps in runs:
            await run.start(steps)
            while not (await run.status()).waits:
                await asyncio.sleep(0.05)
    seconds = []
    with worker(url):
        for run, _ in runs:
            await run.status()
            began = time.perf_counter()
            await run.signal(Long.wake, None)
            await run.result(timeout=PATIENCE)
            seconds.append(time.perf_counter() - began)
    return seconds[1:]  # the first run warms the worker up


async def print_large_runs() -> None:
    """Print the medians of the time for each wait of a wide run, and for each step of a replay."""
    print("| one large run, µs | a tenth | all | ratio |\n|---|---:|---:|---:|")
    with ProcessCluster(3) as cluster:
        async with app.connect(cluster.url):
            with worker(cluster.url):
                for kind, count in WIDTHS.items():
                    rounds = [[await time_wide_run(kind, n) for n in (count // 10, count)] for _ in range(ROUNDS)]
                    few, many = (1e6 * statistics.median(column) for column in zip(*rounds, strict=True))
                    print(f"| `gather` over {count:,} {kind}, for each | {few:,.0f} | {many:,.0f} | {many / few:.2f} |")
            wakes = [await time_wakes(cluster.url) for _ in range(ROUNDS)]
    replay = 1e6 * statistics.median(long - short for short, long in wakes) / LONG_STEPS
    print(f"| wake of a run with {LONG_STEPS:,} steps, for each | – | {replay:.1f} | – |\n", flush=True)
