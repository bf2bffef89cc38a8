"""Successful calls and their latency against the offered load: `python -m bench overload`.

Each case first measures its capacity with callers that wait for their answers. Then one process offers multiples of it,
evenly spaced and with the default timeout, to a fresh worker. The figures are those of the last 40 % of the flood.
"Recovery" is the time after the flood until a call succeeds within a quarter of a second plus its usual time.

With --before PYTHON, the build of Quorate in that Python is measured too. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import quorate
import quorate.aio
import quorate.app as q
from common.output import machine, pyplot, save_plot, table
from common.processes import MAIN, child, receive, send
from common.pythons import comparable_python
from quorate.app.state.store import Commit, StateStore
from quorate.testing import ProcessCluster

COMMAND: Final = (MAIN, "overload")
LOADS: Final = (0.5, 0.75, 1.0, 2.0, 3.0, 10.0)
RECOVERY_SECONDS_MAX: Final = 20.0
COMMIT_SECONDS: Final = 0.005

app = q.App("overload")


def compute(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


@app.sharded(slots=16)
class Work(q.Component[int]):
    @q.call(idempotent=True)
    async def wait_and_store(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self.state.put(await self.state.get(int, default=0) + 1)

    @q.call
    async def compute(self, seconds: float) -> None:
        compute(seconds)

    @q.call
    async def wait_and_compute(self, seconds: float) -> None:
        await asyncio.sleep(0.05)
        compute(seconds)

    @q.call
    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @q.call
    def block(self, seconds: float) -> None:
        time.sleep(seconds)


@app.sharded(slots=1, pipeline=True)
class Hot(q.Component[int]):
    @q.call(idempotent=True)
    async def add(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self.state.put(await self.state.get(int, default=0) + 1)


class Case(NamedTuple):
    title: str
    call: Callable[[int], Awaitable[None]]
    callers: int
    """How many callers find its capacity."""


CASES: Final = {
    "key": Case("one key, 20 ms a call", lambda number: Work.at(0).wait_and_store(0.02), 2),
    "worker": Case("5 ms of CPU, 200 keys", lambda number: Work.at(number % 200).compute(0.005), 8),
    "resumed": Case("5 ms of CPU after a wait, new keys", lambda number: Work.at(number).wait_and_compute(0.005), 32),
    "threads": Case("`def`, 200 ms, 1,000 keys", lambda number: Work.at(number % 1000).block(0.2), 64),
    "pipeline": Case("one key with `pipeline=True`, 5 ms", lambda number: Hot.at(0).add(0.005), 8),
    "store": Case("a store that takes 5 ms for each commit", lambda number: Work.at(number).wait_and_store(0), 16),
    "uneven": Case("one key, 1 ms, and 1 s in 100", lambda number: Work.at(0).wait(0.001 if number % 100 else 1), 2),
}


class SlowStore:
    """A store that makes one commit at a time."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._turn = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def commit(self, commit: Commit) -> int:
        async with self._turn:
            await asyncio.sleep(COMMIT_SECONDS)
        return await self._store.commit(commit)


async def work(url: str, case: str) -> None:
    async with quorate.aio.connect(url) as client:
        module = sys.modules.get("quorate.app.stores.cluster") or sys.modules["quorate.app.state.cluster"]  # or in 0.3
        cluster = module.ClusterStore(client.namespace(".quorate/app/overload/"))
        store: Any = SlowStore(cluster) if case == "store" else None
        async with app.run(client, store=store, stop_seconds=0):
            print(json.dumps("ready"), flush=True)
            await asyncio.to_thread(sys.stdin.read)


async def measure_capacity(case: Case) -> float:
    numbers, begin = itertools.count(1), time.monotonic()
    done = 0

    async def keep_calling() -> None:
        nonlocal done
        while time.monotonic() < begin + 3.0:
            await case.call(next(numbers))
            done += 1

    await asyncio.gather(*(keep_calling() for _ in range(case.callers)))
    return done / (time.monotonic() - begin)


async def timed(case: Case, number: int) -> tuple[str, float, float]:
    """Return the outcome of a call, its start and its end."""
    start = time.monotonic()
    try:
        await case.call(number)
    except quorate.QuorateError as error:
        return type(error).__name__, start, time.monotonic()
    return "ok", start, time.monotonic()


async def flood(case: Case, rate: float, seconds: float) -> dict[str, Any]:
    await timed(case, 1)
    _, start, end = await timed(case, 1)
    usual, begin = end - start, time.monotonic()
    calls = []
    for number in range(1, int(rate * seconds)):
        if (early := begin + number / rate - time.monotonic()) > 0:
            await asyncio.sleep(early)
        calls.append(asyncio.ensure_future(timed(case, number)))
    over = time.monotonic()
    while True:
        outcome, start, end = await timed(case, 1)
        if (outcome == "ok" and end - start < usual + 0.25) or end > over + RECOVERY_SECONDS_MAX:
            break
        await asyncio.sleep(0.05)
    recovery, outcomes = start - over, await asyncio.gather(*calls)
    since = over - 0.4 * seconds
    latencies = sorted(end - start for outcome, start, end in outcomes if outcome == "ok" and since <= end < over)
    return {
        "served": len(latencies) / (over - since),
        "p99": latencies[int(0.99 * len(latencies))] if latencies else None,
        "errors": Counter(outcome for outcome, _, _ in outcomes if outcome != "ok"),
        "recovery": recovery,
    }


async def call(url: str, name: str) -> None:
    request = json.loads(sys.stdin.readline())
    async with app.connect(url):
        await asyncio.gather(*(Work.at(key, timeout=60).wait(0) for key in range(200)), Hot.at(0, timeout=60).add(0))
        case = CASES[name]
        result = await (flood(case, *request) if request else measure_capacity(case))
    print(json.dumps(result), flush=True)


def run(python: str, url: str, name: str, request: list[float]) -> Any:
    with child([*COMMAND, "--worker", url, "--only", name], python) as worker:
        receive(worker)
        with child([*COMMAND, "--caller", url, "--only", name], python) as caller:
            send(caller, request)
            result = receive(caller)
        worker.kill()  # an overloaded worker of an earlier build would first finish its queue
        return result


def measure(builds: dict[str, str], names: list[str], loads: list[float], seconds: float) -> list[dict[str, Any]]:
    rows = []
    with ProcessCluster() as cluster:
        urls = (f"{cluster.url}/run-{number}" for number in itertools.count())
        for name in names:
            capacity = run(sys.executable, next(urls), name, [])
            for load, (build, python) in itertools.product(loads, builds.items()):
                figures = run(python, next(urls), name, [load * capacity, seconds])
                rows.append({"case": name, "capacity": capacity, "load": load, "build": build, **figures})
                print(rows[-1], file=sys.stderr)
    return rows


def report(rows: list[dict[str, Any]]) -> str:
    lines = [
        [
            f"{CASES[row['case']].title} ({row['capacity']:.0f}/s)", f"{row['load']:g}", row["build"],
            f"{row['served'] / row['capacity']:.0%}", "–" if row["p99"] is None else f"{row['p99']:.2f} s",
            f"{row['recovery']:.1f} s", ", ".join(f"{count:,} {name}" for name, count in row["errors"].items()) or "–",
        ]
        for row in rows
    ]  # fmt: skip
    return table(["case (capacity)", "load", "build", "served", "p99", "recovery", "errors"], lines)


def plot(rows: list[dict[str, Any]], file: Path) -> None:
    plt = pyplot(8)
    if plt is None:
        return
    names = list(dict.fromkeys(row["case"] for row in rows))
    figure, axes = plt.subplots(2, len(names), figsize=(3.2 * len(names), 4.6), sharey="row", squeeze=False)
    for (served, latency), name in zip(axes.T, names, strict=True):
        for build in dict.fromkeys(row["build"] for row in rows):
            own = [row for row in rows if (row["case"], row["build"]) == (name, build)]
            loads = [row["load"] for row in own]
            served.plot(loads, [100 * row["served"] / row["capacity"] for row in own], "o-", label=build)
            latency.plot(loads, [float("nan") if row["p99"] is None else row["p99"] for row in own], "o-")
        served.set_title(CASES[name].title.replace("`", ""))
        latency.set_xlabel("offered load, times capacity")
        for axis in served, latency:
            axis.set_xscale("log")
            axis.set_xticks([0.5, 1, 2, 3, 10], ["0.5", "1", "2", "3", "10"])
            axis.minorticks_off()
            axis.grid(alpha=0.3)
    axes[0][0].set_ylabel("successful calls, % of capacity")
    axes[1][0].set_ylabel("p99 of successful calls, s")
    axes[0][0].legend()
    save_plot(figure, file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), help="measure only these cases")
    parser.add_argument("--loads", nargs="+", type=float, default=LOADS, help="multiples of the capacity")
    parser.add_argument("--seconds", type=float, default=12.0, help="the length of a flood")
    parser.add_argument(
        "--before", type=comparable_python, metavar="PYTHON", help="also measure the build in this Python"
    )
    parser.add_argument("--plot", type=Path, metavar="FILE.svg")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--caller", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker or options.caller:
        logging.getLogger("quorate").setLevel(logging.ERROR)
        asyncio.run((work if options.worker else call)(options.worker or options.caller, options.only[0]))
        return
    builds = {"now": sys.executable} | ({"before": options.before} if options.before else {})
    rows = measure(builds, options.only, options.loads, options.seconds)
    if options.plot:
        plot(rows, options.plot)
    print(json.dumps({"machine": machine(), "rows": rows}) if options.json else f"{machine()}\n\n{report(rows)}")
