"""The part `peers` of `python -m bench tasks`: empty tasks a second, from enqueue to completion.

One process enqueues single tasks, as requests do, and pauses while the backlog is full. The time ends when the system
has stored the end of the last task. A short trial chooses each peer's style. Each round then starts all systems anew,
one after the other, and a ratio is the median of the rounds' own ratios.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from common.output import table
from peers.durable.common import PATIENCE, until
from peers.queues.common import COUNTER, DATABASE, RETENTION_SECONDS, SENDERS, Queue
from quorate.testing import PostgresServer

BACKLOG = 300
WARM_UP_SECONDS = 0.5
DIRECT, IN_TRANSACTION = "enqueued directly", "enqueued in a transaction"

Style = dict[str, Any]
"""Options of a system's ``serve``."""


class Candidate(NamedTuple):
    workload: str
    module: str
    options: Style
    styles: Sequence[Style] = ({},)
    erases_later: bool = False


class Result(NamedTuple):
    queue: Queue
    rate: float


CELERY: list[Style] = [
    {"pool": "solo", "workers": 2},
    {"pool": "solo", "workers": 8},
    {"pool": "prefork", "workers": 2, "concurrency": 2},
]
PROCRASTINATE: list[Style] = [{"workers": 2, "concurrency": 16}, {"workers": 6, "concurrency": 16}]
DBOS: list[Style] = [
    {"kind": "sync", "workers": 2, "concurrency": 64},
    {"kind": "async", "workers": 2, "concurrency": 64},
]
CANDIDATES = [
    Candidate(DIRECT, "quorate", {"in_transaction": False}, erases_later=True),
    Candidate(DIRECT, "celery", {"fsync": "always"}, CELERY),
    Candidate(DIRECT, "celery", {"fsync": "everysec"}, CELERY),
    Candidate(DIRECT, "procrastinate", {"in_transaction": False}, PROCRASTINATE),
    Candidate(IN_TRANSACTION, "quorate", {"in_transaction": True}, erases_later=True),
    Candidate(IN_TRANSACTION, "procrastinate", {"in_transaction": True}, PROCRASTINATE),
    Candidate(IN_TRANSACTION, "dbos", {}, DBOS),
]


def start_postgres() -> PostgresServer:
    return PostgresServer({"max_connections": 300})


@contextlib.contextmanager
def new_database(server: PostgresServer) -> Iterator[str]:
    """Yield the URL of a database with the table ``orders``. Child processes find it in their environment."""
    url = f"{server.url.rpartition('/')[0]}/shop"
    orders = "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, cents integer)"
    server.sql("CREATE DATABASE shop", r"\connect shop", orders)
    try:
        with mock.patch.dict(os.environ, {DATABASE: url}):
            yield url
    finally:
        server.sql("DROP DATABASE shop WITH (FORCE)")


async def load(queue: Queue, counter: Path, seconds: float) -> float:
    """Enqueue for some seconds, wait for the end of all tasks, and return the tasks a second."""
    began, sent = time.perf_counter(), 0
    earlier = counter.stat().st_size
    has_room = asyncio.Event()

    def backlog() -> int:
        return sent - (counter.stat().st_size - earlier)

    async def keep_sending() -> None:
        nonlocal sent
        while await has_room.wait() and time.perf_counter() < began + seconds:
            sent += 1
            await queue.enqueue()

    senders = asyncio.gather(*(keep_sending() for _ in range(SENDERS)))
    while not senders.done():
        if backlog() < BACKLOG or time.perf_counter() >= began + seconds:
            has_room.set()
        else:
            has_room.clear()
        await asyncio.sleep(0.01)
    await senders
    await until(lambda: backlog() <= 0)
    while not await queue.is_drained():
        assert time.perf_counter() < began + seconds + PATIENCE, f"{queue.name} has not stored the end of its tasks"
        await asyncio.sleep(0.01)
    assert backlog() == 0, f"{queue.name} has run a task twice"
    return sent / (time.perf_counter() - began)


async def measure(server: PostgresServer, candidate: Candidate, style: Style, seconds: float) -> Result:
    serve = importlib.import_module(f"peers.queues.{candidate.module}").serve
    with tempfile.TemporaryDirectory() as folder, new_database(server):
        (counter := Path(folder, "counter")).touch()
        os.environ[COUNTER] = str(counter)
        async with serve(Path(folder), **candidate.options, **style) as queue:
            earlier = counter.stat().st_size
            await queue.enqueue()
            await until(lambda: counter.stat().st_size > earlier)  # a worker has started
            await load(queue, counter, RETENTION_SECONDS + 1 if candidate.erases_later else WARM_UP_SECONDS)
            rate = await load(queue, counter, seconds)
    print(f"{time.strftime('%X')} {candidate.workload}: {queue.name} {show(style)}: {rate:,.0f}", file=sys.stderr)
    return Result(queue, rate)


def show(style: Style) -> str:
    return ", ".join(f"{name}={value}" for name, value in style.items())


def spread(values: Sequence[float], form: str) -> str:
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


async def print_rates(peers: Collection[str], rounds: int, seconds: float) -> None:
    """Print the rates of Quorate and of these peers, and how each was set up."""
    candidates = [candidate for candidate in CANDIDATES if candidate.module in ("quorate", *peers)]
    with start_postgres() as server:

        async def choose_style(candidate: Candidate) -> Style:
            if len(candidate.styles) == 1:
                return candidate.styles[0]
            rates = [(await measure(server, candidate, style, seconds / 3)).rate for style in candidate.styles]
            return candidate.styles[rates.index(max(rates))]

        chosen = [(candidate, await choose_style(candidate)) for candidate in candidates]
        results = []
        for _ in range(rounds):
            results += [[await measure(server, *choice, seconds) for choice in chosen]]
    rows, setups, ours = [], [], list[float]()
    for (candidate, style), series in zip(chosen, zip(*results, strict=True), strict=True):
        queue, rates = series[0].queue, [result.rate for result in series]
        if candidate.module == "quorate":
            ours, ratio = rates, ""
        else:
            ratio = spread([our / their for our, their in zip(ours, rates, strict=True)], ".1f")
        workload = candidate.workload if candidate.module == "quorate" else ""
        rows.append([workload, queue.name, spread(rates, ",.0f"), ratio])
        setups.append([workload, queue.name, show(style) or "workers=1", queue.syncs, queue.cleans])
    print(table(["", "system", "tasks a second", "Quorate over it"], rows), end="\n\n")
    print(table(["", "system", "fastest style", "what is synced", "clean-up"], setups), flush=True)
