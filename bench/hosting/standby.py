"""The part `standby`: how writes add up over processes if each commit waits for a distant synchronous standby.

Each process makes one write at a time, while workers run the tasks. The workers keep up if the last task runs soon
after the last write. It needs `pip install django 'psycopg[binary]'`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import NamedTuple

from common.output import table
from hosting.databases import closed_in_thread
from peers.durable.common import BENCH, PATIENCE, python, until
from peers.queues.common import COUNTER, DATABASE
from quorate.testing.postgres import PostgresPair, PostgresServer

PROCESSES = 16
WORKERS = 2
KINDS = {
    "insert": "a plain INSERT",
    "enqueue": "`enqueue`",
    "django": "Django's `enqueue`",
    "outbox": "`send` to the outbox",
    "lock": "a lock with a name of its own, taken and released",
}
TASK_KINDS = ("enqueue", "django", "outbox")


class Burst(NamedTuple):
    writes_per_second: float
    lag_seconds: float
    """The time from the last write until all tasks have run."""


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the part standby")
    group.add_argument("--standby-ms", type=float, default=10.0, help="the round trip to the standby")
    group.add_argument("--standby-rounds", type=int, default=3)
    group.add_argument("--standby-seconds", type=float, default=4.0, help="one process gets a quarter of this time")


async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, delay_seconds: float) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.closing(target), contextlib.suppress(ConnectionError):
        while data := await source.read(1 << 20):
            loop.call_later(delay_seconds, target.write, data)
        await asyncio.sleep(delay_seconds)


@contextlib.asynccontextmanager
async def distant_standby(round_trip_ms: float) -> AsyncIterator[PostgresServer]:
    """Yield a primary whose synchronous standby is behind a proxy. Commits need this event loop, so do not block it."""

    async def serve(from_standby: asyncio.StreamReader, to_standby: asyncio.StreamWriter) -> None:
        from_primary, to_primary = await asyncio.open_connection("127.0.0.1", pair.primary.port)
        await asyncio.gather(
            forward(from_primary, to_standby, round_trip_ms / 1000), forward(from_standby, to_primary, 0.0)
        )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy, closed_in_thread() as stack:
        pair = stack.enter_context(PostgresPair({"max_connections": 200}))
        source = pair.primary.url.replace(f":{pair.primary.port}/", f":{proxy.sockets[0].getsockname()[1]}/")
        pair.standby.sql(f"ALTER SYSTEM SET primary_conninfo = '{source}?application_name=standby'")
        pair.standby.restart()
        yield pair.primary


@contextlib.asynccontextmanager
async def workers(environment: dict[str, str]) -> AsyncIterator[None]:
    """Create the outbox, and run the workers of the app and those of the Django project."""
    with python("django", "migrate", **environment) as migration:
        if await asyncio.to_thread(migration.wait):
            raise SystemExit("the part standby needs Django: pip install django 'psycopg[binary]'")
    with contextlib.ExitStack() as stack:
        for command in [("quorate", "app", "run", "hosting.website.app:app"), ("django", "quorate_worker")] * WORKERS:
            stack.enter_context(python(*command, "--listen=127.0.0.1:0", "--log-level=warning", **environment))
        yield


@contextlib.asynccontextmanager
async def writer(environment: dict[str, str]) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "hosting.website.writer", cwd=BENCH, env=os.environ | environment,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def burst(writers: Sequence[asyncio.subprocess.Process], kind: str, seconds: float, counter: Path) -> Burst:
    """Let all writers write for some seconds, and wait for their tasks."""

    async def write(process: asyncio.subprocess.Process) -> int:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps([kind, seconds]).encode() + b"\n")
        return int(await asyncio.wait_for(process.stdout.readline(), seconds + PATIENCE))

    earlier_tasks, start = counter.stat().st_size, time.perf_counter()
    count = sum(await asyncio.gather(*map(write, writers)))
    end = time.perf_counter()
    if kind in TASK_KINDS:
        await until(lambda: counter.stat().st_size >= earlier_tasks + count)
    return Burst(count / (end - start), time.perf_counter() - end)


def median_and_range(values: Sequence[float], digits: int) -> str:
    median, low, high = (f"{pick(values):,.{digits}f}" for pick in (statistics.median, min, max))
    return f"{median} ({low} to {high})"


def row_of(kind: str, rounds: list[tuple[Burst, Burst]]) -> list[str]:
    return [
        KINDS[kind],
        median_and_range([one.writes_per_second for one, _ in rounds], 0),
        median_and_range([many.writes_per_second for _, many in rounds], 0),
        median_and_range([many.writes_per_second / one.writes_per_second for one, many in rounds], 1),
        median_and_range([many.lag_seconds for _, many in rounds], 2) if kind in TASK_KINDS else "",
    ]


async def measure(options: argparse.Namespace) -> None:
    rounds: dict[str, list[tuple[Burst, Burst]]] = {kind: [] for kind in KINDS}
    async with distant_standby(options.standby_ms) as server, contextlib.AsyncExitStack() as stack:
        await asyncio.to_thread(server.sql, "CREATE TABLE orders (cents integer)")
        counter = Path(stack.enter_context(tempfile.TemporaryDirectory()), "counter")
        counter.touch()
        environment = {
            "QUORATE_URL": server.url, DATABASE: server.url, COUNTER: str(counter),
            "DJANGO_SETTINGS_MODULE": "hosting.website.settings",
        }  # fmt: skip
        await stack.enter_async_context(workers(environment))
        writers = [await stack.enter_async_context(writer(environment)) for _ in range(PROCESSES)]
        for kind in KINDS:  # opens the connections, and waits for the workers
            await burst(writers, kind, options.standby_seconds / 8, counter)
        for kind in [*KINDS] * options.standby_rounds:
            one = await burst(writers[:1], kind, options.standby_seconds / 4, counter)
            rounds[kind].append((one, await burst(writers, kind, options.standby_seconds, counter)))
    print(
        f"A synchronous standby with a round trip of {options.standby_ms:g} ms, and {WORKERS} workers. "
        f"The median and the range of {options.standby_rounds} rounds, in which {PROCESSES} processes write for "
        f"{options.standby_seconds:g} s.\n"
    )
    head = ["writes a second", "1 process", f"{PROCESSES} processes", "ratio", "seconds until their last task has run"]
    print(table(head, [row_of(kind, rounds[kind]) for kind in KINDS]))
