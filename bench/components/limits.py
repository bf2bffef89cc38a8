"""Limits, queues and outputs: `python -m bench limits`. Three nodes with fsync, and workers in their own processes.

    --dbos    also a queue of DBOS; this needs PostgreSQL, and `pip install dbos`

The queued runs need PostgreSQL and asyncpg.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import contextlib
import importlib
import itertools
import os
import signal
import statistics
import subprocess
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

from common.output import machine
from common.private_network import isolate_network
from peers.durable.common import PATIENCE, python, until, when_ready
from peers.durable.limited import PLACES, SLOTS, Ask, Count, Counter, Hold, Queued, Speak, app, jobs, model, single
from quorate.app.limits.records import join_run_name
from quorate.testing import PostgresServer, ProcessCluster

WORKERS = 4
CALLERS = 64
FEW = 1000
Times = list[tuple[float, float]]


def row(name: str, value: float, base: float, form: str) -> None:
    print(f"| {name} | {value:{form}} | {base:{form}} | {value / base:.2f} |", flush=True)


def new_id() -> str:
    return uuid.uuid4().hex


def worker(url: str, store: str = "cluster") -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    options = f"--url={url}", f"--store={store}", "--log-level=error"
    return python("quorate", "app", "run", "peers.durable.limited:app", *options)


async def balanced(workers: int) -> None:
    def has_shares(component: str) -> bool:
        claims = app.running.watcher.table.claims.get(component, {}).values()
        return list(collections.Counter(claim.worker for claim in claims).values()) == [SLOTS // workers] * workers

    await until(lambda: all(map(has_shares, ("Ask", "Count", "Hold", "Speak", "Counter", "Queued"))))


@contextlib.asynccontextmanager
async def serve(workers: int) -> AsyncIterator[str]:
    with ProcessCluster(3) as cluster, contextlib.ExitStack() as stack:
        for _ in range(workers):
            stack.enter_context(worker(cluster.url))
        async with app.connect(cluster.url):
            await balanced(workers)
            yield cluster.url


async def for_each(function: Callable[[Any], Awaitable[Any]], items: Iterable[Any]) -> None:
    async def work() -> None:
        for item in pending:
            await function(item)

    pending = iter(items)
    await asyncio.gather(*(work() for _ in range(CALLERS)))


async def wait_for_status(limit: Any, condition: Callable[[Any], bool]) -> None:
    while not condition(await limit.status()):
        await asyncio.sleep(0.05)


def judge(times: Times) -> tuple[float, float, float]:
    """Return the share of the places in use, the runs a second, and the milliseconds that a place is free for each."""
    starts = sorted(started for started, _ in times)
    first, last = starts[len(starts) // 4], starts[-len(starts) // 10]
    busy = sum(max(min(ended, last) - max(started, first), 0) for started, ended in times)
    count, room = sum(first <= started < last for started in starts), PLACES * (last - first)
    return busy / room, count / (last - first), 1e3 * (room - busy) / count


async def time_small_job() -> float:
    """Return the median seconds of a run of three steps."""
    durations = []
    for _ in range(9):
        began = time.monotonic()
        await Ask.at(new_id(), timeout=PATIENCE).execute(3, group="small")
        durations.append(time.monotonic() - began)
    return statistics.median(durations)


async def queue_up(count: int) -> list[Any]:
    """Start runs of one step behind a pause, and end the pause when they are unloaded."""
    runs = [Ask.at(new_id(), timeout=PATIENCE) for _ in range(count)]
    await model.pause(3600)
    await for_each(lambda run: run.start(1, group="big"), runs)
    while not (await runs[-1].status()).waits:
        await asyncio.sleep(0.1)
    await model.resume()
    return runs


async def contended(options: argparse.Namespace) -> None:
    async with serve(WORKERS):
        runs = await queue_up(options.runs)
        await runs[-1].result()
        use, rate, gap = judge([await run.result() for run in runs])
    row(f"places in use of {PLACES}, steps of 100 ms, {WORKERS} workers", use * PLACES, PLACES, ".2f")
    if options.dbos:
        _, their_rate, their_gap = judge(await importlib.import_module("peers.durable.dbos_queue").drain(WORKERS, 600))
        row("that limit beside a queue of DBOS: runs a second", rate, their_rate, ".0f")
        row("the same: ms from a free place to the next start", gap, their_gap, ".1f")


async def fair(options: argparse.Namespace) -> None:
    async with serve(WORKERS):
        alone = await time_small_job()
        await queue_up(5000)
        row("a job of a small tenant beside 5,000 of another, over alone: s", await time_small_job(), alone, ".3f")
        assert (await model.status()).waiting_steps, "the other tenant has waited all the time"


async def unbound(options: argparse.Namespace) -> None:
    async def measure(is_limited: bool) -> float:
        began, count = time.monotonic(), 0

        def calls() -> Iterable[None]:
            nonlocal count
            while time.monotonic() < began + options.seconds:
                count += 1
                yield None

        await for_each(lambda _: Count.at(new_id(), timeout=PATIENCE).execute(is_limited), calls())
        return 10 * count / (time.monotonic() - began)

    async with serve(2):
        await measure(True)
        rounds = [(await measure(True), await measure(False)) for _ in range(5)]
    limited, free = map(statistics.median, zip(*rounds, strict=True))
    row("steps a second under a limit that never binds, over no limit", limited, free, ",.0f")


async def killed(options: argparse.Namespace) -> None:
    async def kill_holder(path: Path) -> tuple[float, float]:
        owners = {await Counter.at(key, timeout=PATIENCE).add(): key for key in range(32)}
        holder = Hold.at(new_id(), timeout=PATIENCE)
        await holder.start(str(path))
        await until(lambda: path.exists() and path.read_text())
        waiters = [Hold.at(new_id(), timeout=PATIENCE) for _ in range(4)]
        await for_each(lambda run: run.start(str(path)), waiters)
        await wait_for_status(single, lambda status: status.waiting_steps == len(waiters))
        victim, began = int(path.read_text()), time.monotonic()
        os.kill(victim, signal.SIGKILL)
        await Counter.at(owners[victim], timeout=PATIENCE).add()
        failover = time.monotonic() - began
        return min([await run.result() for run in (holder, *waiters)]) - began, failover

    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        async with serve(2) as url:
            rounds = []
            for number in range(5):
                rounds.append(await kill_holder(Path(folder, str(number))))
                stack.enter_context(worker(url))
                await balanced(2)
    again, failover = map(statistics.median, zip(*rounds, strict=True))
    row("holder killed → its place is used again, over the failover of a call: ms", 1e3 * again, 1e3 * failover, ".0f")


async def tokens(options: argparse.Namespace) -> None:
    delays, calls = [], []
    async with serve(1):
        for _ in range(3):
            await (run := Speak.at(new_id(), timeout=PATIENCE)).start(100)
            delays += [time.monotonic() - sent async for _, sent in run.events(Speak.tokens) if isinstance(sent, float)]
            for _ in range(100):
                await asyncio.sleep(0.01)
                began = time.monotonic()
                await Counter.at(1, timeout=PATIENCE).add()
                calls.append(time.monotonic() - began)
    row(
        "`emit` → reader, over a stored call: ms",
        1e3 * statistics.median(delays),
        1e3 * statistics.median(calls),
        ".2f",
    )


async def fill_queue(url: str, store: str, count: int) -> None:
    """Only the first thousand are whole runs. The others are rows of the limit, which is all that a worker reads."""
    async with app.connect(url):
        server = jobs.definition.reference(None, PATIENCE)
        with worker(url, store):
            await server.pause(3600)
            await for_each(lambda id: Queued.at(str(id), timeout=PATIENCE).start(None, group="tenant"), range(FEW))
            await wait_for_status(jobs, lambda status: status.queued_runs == FEW)
            names = (join_run_name("Queued", new_id()[:8], f"run {number}") for number in range(FEW, count))
            await for_each(lambda name: server.enqueue(name, "tenant", 0, time.time()), names)


async def measure_queue(url: str, store: str) -> tuple[float, float]:
    """Return the megabytes of a new worker, and the median milliseconds between the steps of two runs."""
    async with app.connect(url):
        server = jobs.definition.reference(None, PATIENCE)
        with worker(url, store) as process:
            queued, began = (await server.look()).queued_runs, time.monotonic()
            await server.pause(None)
            await wait_for_status(jobs, lambda status: status.queued_runs < queued - 60)
            await server.pause(3600)
            status = Path(f"/proc/{process.pid}/status").read_text()
            ended = await when_ready(list_completed)
            times = sorted([await Queued.at(id, timeout=PATIENCE).result() for id in ended])
    gaps = [later - earlier for earlier, later in itertools.pairwise(times) if earlier > began]
    return int(status.partition("VmRSS:")[2].split()[0]) / 1e3, 1e3 * statistics.median(gaps)


async def list_completed() -> list[str]:
    return [run.id async for run in app.runs(Queued, status="completed")]


async def queued(options: argparse.Namespace) -> None:
    """Two apps take turns. Each has its own cluster of one node, and its own tables."""
    with PostgresServer() as database, ProcessCluster(1) as first, ProcessCluster(1) as second:
        setups = (first.url, database.store_url("few")), (second.url, database.store_url("many"))
        for setup, count in zip(setups, (FEW, options.queued), strict=True):
            await fill_queue(*setup, count)
        rounds = []
        for _ in range(3):
            rounds += [[await measure_queue(*setup) for setup in setups]]
    few, many = (
        [statistics.median(column) for column in zip(*side, strict=True)] for side in zip(*rounds, strict=True)
    )
    row(f"{options.queued:,} queued runs over {FEW:,}, on PostgreSQL: a worker's MB", many[0], few[0], ".0f")
    row("the same: ms to admit one", many[1], few[1], ".1f")


def main() -> None:
    parts = {part.__name__: part for part in (contended, unbound, fair, queued, killed, tokens)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dbos", action="store_true")
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each measurement of a rate")
    parser.add_argument("--runs", type=int, default=2000, help="how many runs wait for the contended limit")
    parser.add_argument("--queued", type=int, default=100_000, help="the larger number of queued runs")
    options = parser.parse_args()
    if options.queued <= FEW or options.runs < 10 * PLACES:
        parser.error(f"expected --queued of more than {FEW}, and --runs of at least {10 * PLACES}")
    if options.dbos:
        isolate_network()
    run = asyncio.run
    with contextlib.suppress(ImportError):
        run = importlib.import_module("uvloop").run
    print(f"{machine()}\n\n| | measured | over | ratio |\n|---|---:|---:|---:|")
    for name in options.only:
        run(parts[name](options))
