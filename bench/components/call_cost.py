"""The processor time of calls, next to the least that plain Python needs: `python -m bench call-cost`.

One caller process with 64 tasks calls one worker, whose state is in three nodes. The time is that of the two event
loops' threads, which limit them. `call_floor.py` is the floor. With --before PYTHON, the build in that Python takes
turns with this one. Each ratio is the median of the ratios of its rounds. Uses uvloop and pydantic if they are
installed; both Pythons must have the same versions.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib.util
import itertools
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import quorate.aio
import quorate.app as q
from common.output import machine, table
from common.processes import MAIN, child, receive, send
from common.pythons import comparable_python
from components.call_floor import connect_to_floor, serve_floor
from quorate.testing import ProcessCluster

COMMAND: Final = (MAIN, "call-cost")
CALLERS: Final = 64
HAS_PYDANTIC: Final = importlib.util.find_spec("pydantic") is not None
CALLS: Final = {
    "stored call": 8000, "stored call, floor": 8000, "read": 16_000, "read, floor": 16_000,
    "first call of a new key": 2000, "transfer by send": 4000,
} | ({"call with a pydantic model of 1 kB": 4000} if HAS_PYDANTIC else {})  # fmt: skip

app = q.App("call-cost")


@app.sharded(slots=64)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self, amount: int) -> int:
        total = await self.state.get(int, default=0) + amount
        await self.state.put(total)
        return total

    @q.read
    async def show(self) -> int:
        return await self.state.get(int, default=0)

    @q.call(idempotent=True)
    async def transfer(self) -> int:
        await self.send(Counter.at(f"from {self.key}").add, 1)
        return await self.add(1)


if HAS_PYDANTIC:
    import pydantic

    class Line(pydantic.BaseModel):
        product: str
        count: int
        cents: int

    class Order(pydantic.BaseModel):
        customer: str
        lines: list[Line]

    ORDER: Final = Order(customer="anna", lines=[Line(product=f"{n:040}", count=n, cents=1290) for n in range(15)])

    @app.sharded(slots=64)
    class Shop(q.Component[str]):
        @q.call(idempotent=True)
        async def place(self, order: Order) -> int:
            await self.state.put(order)
            return len(order.lines)


def loop_seconds(pid: int) -> float:
    """Return the processor time of the main thread of a process."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


async def work(url: str) -> None:
    async with quorate.aio.connect(url) as client, app.run(url, stop_seconds=0, ttl=60):
        print(json.dumps(await serve_floor(client)), flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def call(url: str) -> None:
    """Measure each case that the standard input names: microseconds of the worker, the caller and the clock."""
    with child([*COMMAND, "--worker", url]) as worker:
        floor, new_keys = await connect_to_floor(receive(worker)), itertools.count()
        cases: dict[str, Callable[[str], Awaitable[int]]] = {
            "stored call": lambda key: Counter.at(key, timeout=30).add(1),
            "stored call, floor": lambda key: floor.call("add", key),
            "read": lambda key: Counter.at(key, timeout=30).show(),
            "read, floor": lambda key: floor.call("show", key),
            "first call of a new key": lambda key: Counter.at(f"new {next(new_keys)}", timeout=30).add(1),
            "transfer by send": lambda key: Counter.at(f"sender {key}", timeout=30).transfer(),
            "call with a pydantic model of 1 kB": lambda key: Shop.at(key, timeout=30).place(ORDER),
        }

        async def repeat(name: str, key: str) -> None:
            case = cases[name]
            for _ in range(CALLS[name] // CALLERS):
                result = await case(key)
            while name == "transfer by send" and await Counter.at(f"from sender {key}", timeout=30).show() < result:
                await asyncio.sleep(0.002)

        def clocks() -> tuple[float, float, float]:
            return loop_seconds(worker.pid), time.thread_time(), time.perf_counter()

        async with app.connect(url):
            while line := await asyncio.to_thread(sys.stdin.readline):
                name, before = json.loads(line), clocks()
                await asyncio.gather(*(repeat(name, f"k{number}") for number in range(CALLERS)))
                calls = CALLS[name] // CALLERS * CALLERS
                print(json.dumps([(b - a) / calls * 1e6 for a, b in zip(before, clocks(), strict=True)]), flush=True)


def measure(builds: dict[str, str], names: list[str], rounds: int) -> list[dict[str, dict[str, list[float]]]]:
    with contextlib.ExitStack() as stack:
        callers = {
            build: stack.enter_context(
                child([*COMMAND, "--caller", stack.enter_context(ProcessCluster(3)).url], python)
            )
            for build, python in builds.items()
        }
        results = []
        for _ in range(rounds + 1):
            result: dict[str, dict[str, list[float]]] = {name: {} for name in names}
            for name, (build, caller) in itertools.product(names, callers.items()):
                send(caller, name)
                result[name][build] = receive(caller)
            results.append(result)
        return results[1:]  # the first round warms up


def report(rounds: list[dict[str, dict[str, list[float]]]]) -> str:
    def ratio(name: str, build: str, other_name: str, other_build: str, columns: slice) -> str:
        if other_build not in rounds[0].get(other_name, ()) or build not in rounds[0][name]:
            return ""
        ratios = [sum(row[name][build][columns]) / sum(row[other_name][other_build][columns]) for row in rounds]
        return f"{statistics.median(ratios):.2f}"

    lines = []
    for name in rounds[0]:
        worker, caller, wall = map(statistics.median, zip(*(row[name]["now"] for row in rounds), strict=True))
        lines.append([
            name, f"{worker:.1f}", f"{caller:.1f}", f"{1e6 / wall:,.0f}",
            ratio(name, "now", f"{name}, floor", "now", slice(2)), ratio(name, "before", name, "now", slice(2)),
            ratio(name, "before", name, "now", slice(2, 3)),
        ])  # fmt: skip
    head = [
        "",
        "worker, µs",
        "caller, µs",
        "a second",
        "time over the floor",
        "time before over now",
        "rate over before",
    ]
    return table(head, lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--before", type=comparable_python, metavar="PYTHON", help="also measure the build in this Python"
    )
    parser.add_argument(
        "--only", nargs="+", default=[""], help="measure only the cases that contain one of these texts"
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--caller", help=argparse.SUPPRESS)
    options = parser.parse_args()
    run = importlib.import_module("uvloop").run if importlib.util.find_spec("uvloop") else asyncio.run
    if options.worker or options.caller:
        run(work(options.worker) if options.worker else call(options.caller))
        return
    builds = {"now": sys.executable} | ({"before": options.before} if options.before else {})
    rounds = measure(builds, [name for name in CALLS if any(text in name for text in options.only)], options.rounds)
    print(json.dumps({"machine": machine(), "rounds": rounds}) if options.json else f"{machine()}\n\n{report(rounds)}")
