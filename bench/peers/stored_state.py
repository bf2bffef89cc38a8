"""Stored idempotent increments of components, next to Restate: `python -m bench stored-state [--restate PROGRAM]`.

Quorate runs three nodes and one worker. Restate runs one server and one worker, and also journals each invocation. It
needs `restate-server` (npm: @restatedev/restate-server) and `pip install restate-sdk granian hypercorn uvloop`, and
runs in a private network (`unshare`, `ip`). Both use uvloop if it is installed. All cases take turns, and each ratio is
the median of the ratios of its rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import quorate.app as q
from common.output import machine
from common.private_network import isolate_network
from common.processes import BENCH
from quorate.testing import ProcessCluster

CALLERS = 64
TIMEOUT = 60.0
RATIOS = [
    ("one key, pipeline", "one caller"), ("64 keys", "64 keys, no commit"), ("64 keys, transfers by send", "64 keys"),
    ("map of 10", "map of 100,000"), ("one caller", "Restate, one caller"), ("64 keys", "Restate, 64 keys"),
    ("one key, pipeline", "Restate, one key"),
]  # fmt: skip

app = q.App("increments")


@app.sharded(slots=64)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self, is_stored: bool = True) -> int:
        total = await self.state.get(int, default=0) + 1
        if is_stored:
            await self.state.put(total)
        return total

    @q.call(idempotent=True)
    async def transfer(self) -> None:
        await self.add()
        await self.send(Counter.at(f"from {self.key}").add)

    @q.call(idempotent=True)
    async def write_items(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            await self.state.map("items", int).put(str(number), number)


@app.sharded(slots=1, pipeline=True)
class Hot(Counter):
    """The same with merged commits."""


def counter(key: str) -> Counter:
    return Counter.at(key, timeout=TIMEOUT)


async def transfers_arrive() -> None:
    for key in (f"sender {number}" for number in range(CALLERS)):
        while len(set(await asyncio.gather(counter(key).add(False), counter(f"from {key}").add(False)))) > 1:
            await asyncio.sleep(0.001)


class Case(NamedTuple):
    callers: int
    call: Callable[[int], Awaitable[Any]]
    finish: Callable[[], Awaitable[None]] | None = None


async def rate(case: Case, seconds: float) -> float:
    """Return the calls per second."""
    start, count = time.perf_counter(), 0

    async def keep_calling(number: int) -> None:
        nonlocal count
        while time.perf_counter() < start + seconds:
            await case.call(number)
            count += 1

    await asyncio.gather(*map(keep_calling, range(case.callers)))
    if case.finish is not None:
        await case.finish()
    return count / (time.perf_counter() - start)


async def measure(options: argparse.Namespace) -> list[dict[str, float]]:
    cases = {
        "one caller": Case(1, lambda _: counter("one").add()),
        "one key": Case(CALLERS, lambda _: counter("hot").add()),
        "one key, pipeline": Case(CALLERS, lambda _: Hot.at("hot", timeout=TIMEOUT).add()),
        "64 keys": Case(CALLERS, lambda number: counter(str(number)).add()),
        "64 keys, no commit": Case(CALLERS, lambda number: counter(str(number)).add(False)),
        "64 keys, transfers by send": Case(
            CALLERS, lambda number: counter(f"sender {number}").transfer(), transfers_arrive
        ),
        "map of 10": Case(1, lambda _: counter("small").write_items(5, 1)),
        "map of 100,000": Case(1, lambda _: counter("large").write_items(5, 1)),
    }
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(ProcessCluster(3))
        command = [sys.executable, "-m", "quorate", "app", "run", "peers.stored_state:app", "--url", cluster.url]
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=BENCH)).terminate)
        await stack.enter_async_context(app.connect(cluster.url))
        await counter("small").write_items(0, 10)
        for first in range(0, 100_000, 100):
            await counter("large").write_items(first, 100)
        if options.restate:
            serve = importlib.import_module("peers.restate_counter").serve  # needs the SDK of Restate
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            increment = await stack.enter_async_context(serve(options.restate, options.asgi, folder))
            cases["Restate, one caller"] = Case(1, lambda _: increment("one"))
            cases["Restate, one key"] = Case(CALLERS, lambda _: increment("hot"))
            cases["Restate, 64 keys"] = Case(CALLERS, lambda number: increment(str(number)))
        rounds = []
        for seconds in [0.1] + [options.seconds] * options.rounds:  # the first round warms up
            rounds += [{name: await rate(case, seconds) for name, case in cases.items()}]
        return rounds[1:]


def print_row(name: str, values: list[float], form: str) -> None:
    print(f"| {name} | {statistics.median(values):{form}} | {min(values):{form}} to {max(values):{form}} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restate", metavar="PROGRAM", help="the absolute path of restate-server, or its name on PATH")
    parser.add_argument("--asgi", choices=["granian", "hypercorn"], default="granian", help="serves Restate's worker")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each measurement")
    options = parser.parse_args()
    if options.restate:
        isolate_network()  # Restate looks for updates even without telemetry
    print(f"{machine()}\n")
    run = asyncio.run
    with contextlib.suppress(ImportError):
        run = importlib.import_module("uvloop").run
    rounds = run(measure(options))
    print("| calls a second | median | range |\n|---|---:|---:|")
    for name in rounds[0]:
        print_row(name, [rates[name] for rates in rounds], ",.0f")
    print("\n| ratio within each round | median | range |\n|---|---:|---:|")
    for name, other in RATIOS:
        if other in rounds[0]:
            print_row(f"{name} / {other}", [rates[name] / rates[other] for rates in rounds], ".2f")
