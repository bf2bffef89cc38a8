"""The rows without peers: many waiting runs, and a long run."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import asyncpg

from peers.durable.common import PATIENCE, when_ready
from peers.durable.quorate import SLOTS, Timed, Waiting, app, balanced, worker
from quorate.testing import PostgresServer, ProcessCluster

FEW = 10_000
ROUNDS = 3
SIGNALS = 150
KILLS = 3
LATE_STEP = 9000
LONG_RUNS = 3

COPY = """
INSERT INTO quorate_heads SELECT app, component, c.key, version, head, deleted_at
    FROM copies c JOIN (SELECT * FROM quorate_heads WHERE key IN (SELECT original FROM originals) OFFSET 0) t
    ON t.key = c.original ORDER BY c.key;
INSERT INTO quorate_entries SELECT app, component, c.key, kind, slot, name, value, due
    FROM copies c JOIN (SELECT * FROM quorate_entries WHERE key IN (SELECT original FROM originals) OFFSET 0) t
    ON t.key = c.original ORDER BY c.key;
INSERT INTO quorate_indexed SELECT app, component, substr(place, 1, name_bytes) || c.key, name_bytes
    FROM copies c JOIN quorate_indexed t ON substr(place, name_bytes + 1) = c.original ORDER BY 3;
"""
"""Starting a million runs would take a quarter of an hour. So each is a copy of the rows of a real one in its slot."""


def slot_of(id: str) -> int:
    return int(Waiting.__quorate__.slot_of(id.encode()))


def id_of(number: int) -> str:
    return f"run-{number:08}"


def resident_bytes(pid: int) -> int:
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0])


async def start_originals(url: str, store: str) -> dict[int, str]:
    """Start a run in each slot, and return their ids when all of them wait."""
    originals = {slot_of(id): id for id in map("original-{}".format, range(100 * SLOTS))}
    with worker(url, store):
        for id in originals.values():
            await Waiting.at(id, timeout=PATIENCE).start(None)
        for id in originals.values():
            while not (await Waiting.at(id).status()).waits:
                await asyncio.sleep(0.01)
        await when_ready(Waiting.__quorate__.cls.by_status.count)
    return originals


async def copy_runs(database: PostgresServer, schema: str, originals: dict[int, str], count: int) -> None:
    def pairs() -> Iterator[tuple[bytes, bytes]]:
        return ((id.encode(), originals[slot_of(id)].encode()) for id in map(id_of, range(count)))

    connection = await asyncpg.connect(database.url, server_settings={"search_path": schema, "work_mem": "256MB"})
    try:
        await connection.execute("CREATE TEMPORARY TABLE copies (key bytea, original bytea)")
        await connection.copy_records_to_table("copies", records=pairs())
        await connection.execute("CREATE TEMPORARY TABLE originals AS SELECT DISTINCT original FROM copies; ANALYZE")
        await connection.execute(COPY)
        await connection.execute("VACUUM ANALYZE")
        await connection.execute("CHECKPOINT")
    finally:
        await connection.close()


async def measure_waiting(url: str, store: str, originals: dict[int, str], numbers: list[int]) -> tuple[float, ...]:
    """Return a worker's megabytes, and the milliseconds of a takeover and of a signal."""

    async def reach_every_slot() -> None:
        await asyncio.gather(*(Waiting.at(id, timeout=PATIENCE).status() for id in originals.values()))

    with worker(url, store) as survivor:
        await reach_every_slot()
        takeovers, signals = [], []
        for _ in range(KILLS):
            with worker(url, store) as victim:
                await balanced(url, 2)
                await reach_every_slot()
                started = time.perf_counter()
                victim.kill()
                await reach_every_slot()
                takeovers.append(time.perf_counter() - started)
        for number in numbers:
            run, started = Waiting.at(id_of(number), timeout=PATIENCE), time.perf_counter()
            await run.signal(Waiting.wake, number)
            assert await run.result(timeout=PATIENCE) == number
            signals.append(time.perf_counter() - started)
        return resident_bytes(survivor.pid) / 1e6, 1e3 * statistics.median(takeovers), 1e3 * statistics.median(signals)


async def print_waiting_runs(many: int) -> None:
    """Print the medians of rounds in which two apps take turns. Each has its own cluster, and its own tables."""
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(PostgresServer({"shared_buffers": "512MB", "max_wal_size": "8GB"}))
        setups = []
        for schema, count in ("few", FEW), ("many", many):
            url, store = stack.enter_context(ProcessCluster(3)).url, database.store_url(schema)
            async with app.connect(url):
                originals = await start_originals(url, store)
            started = time.monotonic()
            await copy_runs(database, schema, originals, count)
            print(f"stored {count:,} runs in {time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)
            setups.append((url, store, random.sample(range(count), ROUNDS * SIGNALS)))
        rounds: list[list[tuple[float, ...]]] = [[], []]
        for round in range(ROUNDS):
            for figures, (url, store, numbers) in zip(rounds, setups, strict=True):
                async with app.connect(url):
                    figures.append(await measure_waiting(url, store, originals, numbers[round::ROUNDS]))
    columns = [map(statistics.median, zip(*figures, strict=True)) for figures in rounds]
    print(f"| waiting runs on PostgreSQL | {FEW:,} | {many:,} | ratio |\n|---|---:|---:|---:|")
    names = "a worker's memory, MB", "worker killed → every slot answers, ms", "signal → result of the run, ms"
    for name, few, more in zip(names, *columns, strict=True):
        print(f"| {name} | {few:,.1f} | {more:,.1f} | {more / few:.2f} |")
    print(flush=True)


async def print_long_run() -> None:
    """Print the medians of the twenty steps around each place. Short and long runs take turns."""
    durations: dict[int, list[float]] = {10: [], LATE_STEP: []}
    with ProcessCluster(3) as cluster, worker(cluster.url):
        async with app.connect(cluster.url):
            for number, place in enumerate([LATE_STEP, 10] * LONG_RUNS):
                run = Timed.at(str(number), timeout=PATIENCE)
                await run.start(place + 10)
                times = await run.result(timeout=PATIENCE)
                durations[place] += [later - earlier for earlier, later in itertools.pairwise(times)]
    early, late = (1e3 * statistics.median(samples) for samples in durations.values())
    print(f"| one long run | step 10 | step {LATE_STEP:,} | ratio |\n|---|---:|---:|---:|")
    print(f"| time of a step, ms | {early:.2f} | {late:.2f} | {late / early:.2f} |\n", flush=True)
