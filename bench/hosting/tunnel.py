"""The part `tunnel`: workers without ports beside workers with ports, on one PostgreSQL with default settings.

The two sides take turns, and the medians of the rounds are compared.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import asyncpg

import quorate.app as q
from common.output import table
from common.processes import database_seconds
from peers.durable.common import PATIENCE, python, until
from peers.queues.common import COUNTER, Queue, note_async
from peers.queues.rates import load
from quorate import aio
from quorate.testing import PostgresServer

LISTEN = {"direct": "127.0.0.1:0", "tunnel": "none"}
CALLERS = 64
QUIET_SECONDS = 0.3
IDLE_SECONDS = 20.0

Operation = Callable[[], Awaitable[object]]

app = q.App("tunneled")
app.queue("default", concurrency=16)


@app.task
async def nothing() -> None:
    pass


counted = app.task(note_async)


@app.singleton
class Echo(q.Component[None]):
    @q.read
    async def echo(self, data: bytes) -> bytes:
        return data


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the part tunnel")
    group.add_argument("--rounds", type=int, default=3, help="0 leaves the rates out")
    group.add_argument("--seconds", type=float, default=2.0, help="the length of each measurement")
    group.add_argument("--idle-workers", type=int, default=25, metavar="N", help="0 leaves that table out")


@contextlib.asynccontextmanager
async def workers(server: PostgresServer, listen: str, count: int) -> AsyncIterator[str]:
    """Run the workers of a new app, and yield its URL."""
    url = server.store_url()
    with contextlib.ExitStack() as stack:
        async with app.connect(url) as caller:
            for number in range(count):
                command = ("quorate", "app", "run", f"{__name__}:app", f"--listen={listen}", "--log-level=warning")
                stack.enter_context(python(*command, QUORATE_URL=url))
                await until(lambda: len(caller.watcher.table.workers) > number)  # noqa: B023
            await asyncio.gather(rate(run_task, CALLERS, 2.0), enqueued_rate(1.0))
        yield url


async def run_task() -> None:
    await (await nothing.at(timeout=PATIENCE).start()).result(timeout=PATIENCE)


async def enqueued_rate(seconds: float) -> float:
    """Return the tasks a second, measured as in the tables of other queues."""

    async def is_drained() -> bool:
        return not [run async for run in app.runs(counted, status="running")]

    queue = Queue("Quorate", "", "", lambda: counted.at(timeout=PATIENCE).aenqueue(500), is_drained)
    return await load(queue, Path(os.environ[COUNTER]), seconds)


async def rate(operation: Operation, callers: int, seconds: float) -> float:
    async def repeat() -> int:
        count = 0
        while time.perf_counter() < start + seconds:
            await operation()
            count += 1
        return count

    start = time.perf_counter()
    return sum(await asyncio.gather(*(repeat() for _ in range(callers)))) / (time.perf_counter() - start)


async def milliseconds(operation: Operation, seconds: float, pause: float = 0.0) -> float:
    durations, end = [], time.perf_counter() + seconds
    while time.perf_counter() < end:
        await asyncio.sleep(pause)
        start = time.perf_counter()
        await operation()
        durations.append(time.perf_counter() - start)
    return 1000 * statistics.median(durations)


async def one_round(url: str, seconds: float) -> dict[str, float]:
    async with aio.connect(url, timeout=PATIENCE) as client, app.connect(client):
        echo = Echo.at(timeout=PATIENCE).echo
        call, put = functools.partial(echo, bytes(100)), functools.partial(client.put, "key", bytes(100))
        await asyncio.gather(call(), *(run_task() for _ in range(CALLERS)))  # opens the connections
        busy = [await milliseconds(operation, seconds / 4) for operation in (call, put)]
        quiet = [await milliseconds(operation, seconds, QUIET_SECONDS) for operation in (call, put)]
        return {
            "tasks a second, with `enqueue`": await enqueued_rate(seconds),
            "tasks a second, each started and awaited": await rate(run_task, CALLERS, seconds),
            "one call at a time, ms": busy[0],
            "one call at a time, in puts": busy[0] / busy[1],
            f"a call after {QUIET_SECONDS} s of quiet, in such puts": quiet[0] / quiet[1],
            "MiB a second, echoed": await rate(functools.partial(echo, os.urandom(1 << 20)), 1, seconds / 4),
        }


async def compare(title: str, urls: list[str], options: argparse.Namespace) -> None:
    rounds = []
    for _ in range(options.rounds):
        sides = [await one_round(url, options.seconds) for url in urls]
        rounds.append(sides)
    rows = []
    for name in rounds[0][0]:
        direct, tunnel = (statistics.median(sides[side][name] for sides in rounds) for side in range(2))
        rows.append([name, *(f"{value:,.{0 if value > 20 else 2}f}" for value in (direct, tunnel, tunnel / direct))])
    print(table([title, *LISTEN, "ratio"], rows), end="\n\n", flush=True)


async def measure_idle(server: PostgresServer, side: str, count: int) -> list[str]:
    def connections() -> str:
        return server.sql("SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'quorate%'")

    async with workers(server, LISTEN[side], count):
        after_load = connections()
        await asyncio.sleep(IDLE_SECONDS / 2)  # until the pools have shrunk
        before = database_seconds(server)
        await asyncio.sleep(IDLE_SECONDS)
        return [side, after_load, connections(), f"{(database_seconds(server) - before) / IDLE_SECONDS:.3f}"]


async def measure_busy(server: PostgresServer, options: argparse.Namespace) -> None:
    async with contextlib.AsyncExitStack() as stack:
        urls = [await stack.enter_async_context(workers(server, listen, 3)) for listen in LISTEN.values()]
        await compare("three workers", urls, options)
        stack.callback((connection := await asyncpg.connect(server.url)).terminate)
        await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()")
        await compare("beside a long transaction", urls, options)


async def measure(options: argparse.Namespace) -> None:
    with PostgresServer() as server, tempfile.NamedTemporaryFile() as counter:
        os.environ[COUNTER] = counter.name
        if options.rounds:
            await measure_busy(server, options)
        if count := options.idle_workers:
            head = [f"{count} workers", "connections after a burst", "when idle", "cores of the idle database"]
            print(table(head, [await measure_idle(server, side, count) for side in LISTEN]))
