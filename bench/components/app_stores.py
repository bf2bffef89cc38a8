"""Components with their state in PostgreSQL: `python -m bench app-stores [calls] [growth] [--keys 5000000]`.

calls   Idempotent increments of 256 keys, in turns with hand-written asyncpg: one prepared UPDATE for each call, on 16
        connections. The callers of asyncpg are in the process that writes; ours are there, or in another process.
growth  Two apps side by side, one with --keys keys and a fifth as many reminders, and one with a hundredth of both. A
        call goes to a key that is not active. A takeover lasts from the start of `app.run()` until each slot has stored
        a call.

It starts PostgreSQL with its default settings, fsync included. On a busy machine, look at the processor time of
a call. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Any, Final

import asyncpg

import quorate.app as q
from common.output import machine, table
from common.processes import MAIN, child, database_seconds, processor_seconds, receive, resident_bytes
from quorate import aio
from quorate.app.admin.stopped import StoppedApp
from quorate.app.admin.transfer import Place
from quorate.app.core._core import slot_of
from quorate.app.state.store import Row
from quorate.app.stores.binding import open_catalog
from quorate.testing import PostgresServer, ProcessCluster

COMMAND: Final = (MAIN, "app-stores")
SLOTS: Final = 256
CALLERS: Final = 256
CONNECTIONS: Final = 16
UPDATE: Final = "UPDATE counters SET total = total + 1 WHERE key = $1 RETURNING total"

Call = Callable[[str], Awaitable[int]]
Figures = dict[str, dict[str, float]]


def make_app(name: str) -> tuple[q.App, Call]:
    app = q.App(name)

    @app.sharded(slots=SLOTS)
    class Counter(q.Component[str]):
        @q.call(idempotent=True)
        async def increment(self) -> int:
            total = await self.state.get(int, default=0) + 1
            await self.state.put(total)
            return total

    return app, lambda key: Counter.at(key, timeout=60).increment()


class Samples:
    """The measurements of each round, by row and column."""

    def __init__(self) -> None:
        self._values: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def add(self, row: str, columns: dict[str, float]) -> None:
        for column, value in columns.items():
            self._values[row][column].append(value)

    def medians(self) -> Figures:
        return {row: {name: statistics.median(v) for name, v in cells.items()} for row, cells in self._values.items()}


async def serve(url: str, store: str) -> None:
    async with make_app("remote")[0].run(url, store=store):
        print("true", flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def saturate(call: Call, seconds: float, ours: list[int], postgres: PostgresServer) -> dict[str, float]:
    def used() -> list[float]:
        return [sum(map(processor_seconds, ours)), database_seconds(postgres)]

    async def repeat(key: str) -> int:
        count = 0
        while not count or time.perf_counter() < start + seconds:
            await call(key)
            count += 1
        return count

    before, start = used(), time.perf_counter()
    count = sum(await asyncio.gather(*(repeat(str(number)) for number in range(CALLERS))))
    elapsed = time.perf_counter() - start
    python, database = ((late - early) / count * 1e6 for early, late in zip(before, used(), strict=True))
    return {"calls a second": count / elapsed, "µs of Python": python, "µs of PostgreSQL": database}


async def measure_calls(postgres: PostgresServer, rounds: int, seconds: float) -> Figures:
    postgres.sql(
        "CREATE TABLE counters (key text PRIMARY KEY, total bigint) WITH (fillfactor = 70)",
        f"INSERT INTO counters SELECT generate_series(0, {CALLERS - 1}), 0",
    )
    idle: list[Any] = []
    permits = asyncio.Semaphore(CONNECTIONS)

    async def by_hand(key: str) -> int:  # faster than the pool of asyncpg, which resets a connection after each use
        async with permits:
            statement = idle.pop()
            total: int = await statement.fetchval(key)
            idle.append(statement)
            return total

    async with contextlib.AsyncExitStack() as stack:
        pool = await stack.enter_async_context(
            asyncpg.create_pool(postgres.url, min_size=CONNECTIONS, max_size=CONNECTIONS)
        )
        for _ in range(CONNECTIONS):
            connection = await asyncpg.connect(postgres.url)
            stack.push_async_callback(connection.close)
            idle.append(await connection.prepare(UPDATE))
        url = stack.enter_context(ProcessCluster()).url
        worker = stack.enter_context(child([*COMMAND, "--serve", url, postgres.store_url()]))
        receive(worker)
        (local, call_local), (remote, call_remote) = make_app("local"), make_app("remote")
        await stack.enter_async_context(local.run(url, store=postgres.store_url()))
        await stack.enter_async_context(remote.connect(url))
        calls: dict[str, Call] = {
            "asyncpg, own connections": by_hand,
            "asyncpg, its pool": lambda key: pool.fetchval(UPDATE, key),
            "Quorate, callers in the worker": call_local,
            "Quorate, callers in another process": call_remote,
        }
        for call in calls.values():
            await saturate(call, seconds, [], postgres)
        samples = Samples()
        for _ in range(rounds):
            for name, call in calls.items():
                samples.add(name, await saturate(call, seconds, [os.getpid(), worker.pid], postgres))
    return samples.medians()


async def fill(url: str, store: str, keys: int) -> None:
    """Copy the head of a real key to all keys, and give every fifth a reminder that is due in a day or later."""
    app, increment = make_app("growth")
    async with app.run(url, store=store):
        await increment("0")
    async with aio.connect(url) as client:
        with open_catalog(app.name, f"{store}&timeout=120") as catalog:
            state = await Place(await StoppedApp.read(client, app.name), catalog).open_state()
            head, tomorrow = (await anext(state.dump()))[0].value, time.time() + 86400
            for start in range(0, keys, 10_000):
                page = [b"%d" % number for number in range(start, min(start + 10_000, keys))]
                rows = [Row("Counter", key, "head", None, b"", head) for key in page]
                rows += [
                    Row("Counter", key, "reminder", slot_of(key, SLOTS), b"due", b"", tomorrow + int(key))
                    for key in page[::5]
                ]
                await state.restore(rows)
                if (done := start + len(page)) % 500_000 == 0 or done == keys:
                    print(f"stored {done:,} of {keys:,} keys", file=sys.stderr)


async def take_over(url: str, store: str, keys: str) -> None:
    app, increment = make_app("growth")
    sample = [str(number) for number in random.sample(range(int(keys)), min(int(keys), 5000))]
    one_per_slot = {slot_of(key.encode(), SLOTS): key for key in sample}.values()
    start = time.perf_counter()
    async with app.run(url, store=store):
        await asyncio.gather(*map(increment, one_per_slot))
        takeover, calls = time.perf_counter() - start, []
        for key in sample[:300]:
            start = time.perf_counter()
            assert await increment(key) > 1, "the key was stored"
            calls.append(time.perf_counter() - start)
        figures = {"call µs": statistics.median(calls) * 1e6, "takeover ms": takeover * 1e3}
        figures["worker MB"] = resident_bytes(os.getpid()) / 1e6
    print(json.dumps(figures), flush=True)


def measure_growth(postgres: PostgresServer, rounds: int, keys: int) -> Figures:
    samples = Samples()
    with ProcessCluster(1) as small, ProcessCluster(1) as large:
        apps = [(small, postgres.store_url(), keys // 100), (large, postgres.store_url(), keys)]
        for cluster, store, count in apps:
            asyncio.run(fill(cluster.url, store, count))
        postgres.sql("VACUUM ANALYZE", "CHECKPOINT")  # or else they would run during some of the rounds
        for _ in range(rounds):
            for cluster, store, count in apps:
                with child([*COMMAND, "--take-over", cluster.url, store, count]) as worker:
                    figures = receive(worker) | {"node MB": resident_bytes(cluster.pid(cluster.leader())) / 1e6}
                samples.add(f"{count:,} keys, {count // 5:,} reminders", figures)
    return samples.medians()


def show(name: str, figures: Figures) -> str:
    """Return a table with the ratio of each figure to the first row."""
    first = next(iter(figures.values()))
    rows = [
        [row, *(f"{cells[key]:,.0f} ({cells[key] / first[key]:.2f}×)" for key in first)]
        for row, cells in figures.items()
    ]
    return table([name, *first], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["calls", "growth"])
    parser.add_argument("--keys", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--take-over", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve or options.take_over:
        asyncio.run(serve(*options.serve) if options.serve else take_over(*options.take_over))
        return
    if set(options.parts) - {"calls", "growth"} or options.keys < 100 or options.rounds < 1:
        parser.error("expected the parts calls and growth, at least 100 keys, and at least one round")
    results, where = {}, machine()
    with PostgresServer() as postgres:
        where += f", PostgreSQL {postgres.sql('SHOW server_version').split()[0]}"
        if "calls" in options.parts:
            results["calls"] = asyncio.run(measure_calls(postgres, options.rounds, options.seconds))
        if "growth" in options.parts:
            results["growth"] = measure_growth(postgres, options.rounds, options.keys)
    if options.json:
        print(json.dumps({"machine": where, **results}))
    else:
        print(where, *(show(name, figures) for name, figures in results.items()), sep="\n\n")
