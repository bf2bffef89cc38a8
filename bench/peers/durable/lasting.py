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
from unittest import mock

from peers.durable.common import PATIENCE, RETENTION, Run
from peers.durable.quorate import Long, Wide, app, worker
from quorate.testing import ProcessCluster

SECONDS = 10.0
RETENTION_SECONDS = 5
ROUNDS = 3
LONG_STEPS = 9000
WIDTHS = {"sleeps": 9000, "children": 4500}


async def measure_rounds(
    name: str, program: str, retention: str, rounds: int, load: Callable[[Run, float], Awaitable[float]]
) -> tuple[str, float, list[int]]:
    """Load a new system. Return its name, its runs a second, and the number of its keys after each round."""
    rates, keys = list[float](), list[int]()
    with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, {RETENTION: retention}):
        async with importlib.import_module(f"peers.durable.{name}").serve(program, Path(folder)) as system:
            run = next(iter(system.styles.values()))
            await load(run, RETENTION_SECONDS + 1 if retention else 0.1)  # opens connections, and lets erasing begin
            for _ in range(rounds):
                rates.append(await load(run, SECONDS))
                keys += [await system.count_keys()] if system.count_keys else []
    return system.name, statistics.mean(rates), keys


async def print_sustained(
    peers: dict[str, str], minutes: float, load: Callable[[Run, float], Awaitable[float]]
) -> None:
    """Print the rate of a system that keeps erasing, and that of the first ten seconds of one that erases nothing.

    The second is the mean of a measurement before the first and one after it, because the machine's speed drifts.
    """
    head = f"| 3 steps, 64 callers, runs a second | nothing is erased | {60 * minutes:g} s with a retention of "
    print(
        f"{head}{RETENTION_SECONDS} s | ratio | most keys in the first half, in the second |\n|---|---:|---:|---:|---:|"
    )
    rounds = max(round(minutes * 60 / SECONDS), 2)
    for name, program in peers.items():
        _, before, _ = await measure_rounds(name, program, "", 1, load)
        title, lasting, keys = await measure_rounds(name, program, str(RETENTION_SECONDS), rounds, load)
        _, after, _ = await measure_rounds(name, program, "", 1, load)
        peak = (before + after) / 2
        sizes = f"{max(keys[: len(keys) // 2]):,}, {max(keys[len(keys) // 2 :]):,}" if keys else "–"
        print(f"| {title} | {peak:,.0f} | {lasting:,.0f} | {lasting / peak:.2f} | {sizes} |", flush=True)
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
                    rounds = []
                    for _ in range(ROUNDS):
                        rounds += [[await time_wide_run(kind, n) for n in (count // 10, count)]]
                    few, many = (1e6 * statistics.median(column) for column in zip(*rounds, strict=True))
                    print(f"| `gather` over {count:,} {kind}, for each | {few:,.0f} | {many:,.0f} | {many / few:.2f} |")
            wakes = [await time_wakes(cluster.url) for _ in range(ROUNDS)]
    replay = 1e6 * statistics.median(long - short for short, long in wakes) / LONG_STEPS
    print(f"| wake of a run with {LONG_STEPS:,} steps, for each | – | {replay:.1f} | – |\n", flush=True)
