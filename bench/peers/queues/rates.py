"""The part `peers` of `python -m bench tasks`: empty tasks a second, until the end of the last one is stored.

One process enqueues single tasks, as requests do, and pauses while too many wait. A backlog is stored before two
workers begin, and its time starts with the first task. A short trial chooses each system's style. Each round then
starts all systems anew, one after the other, and a ratio is the median of the rounds' own ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import os
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from common.output import spread, table
from peers.durable.common import PATIENCE, until
from peers.queues.candidates import QUORATE, WITH_START, WORKLOADS, Candidate, Style, Workload
from peers.queues.common import COUNTER, DATABASE, RETENTION_SECONDS, SENDERS, Queue, in_threads
from quorate.testing import PostgresServer

WAITING_MAX = 300
WARM_UP_SECONDS = 0.5
BACKLOG_WORKERS = 2
TRIAL_SHARE = 1 / 3


class Result(NamedTuple):
    queue: Queue
    style: Style
    rate: float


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


@contextlib.asynccontextmanager
async def start_system(server: PostgresServer, module: str, settings: Style) -> AsyncIterator[tuple[Queue, Path]]:
    """Yield a new deployment of a system, and the file that counts its tasks."""
    with tempfile.TemporaryDirectory() as folder, new_database(server):
        (counter := Path(folder, "counter")).touch()
        os.environ[COUNTER] = str(counter)
        async with importlib.import_module(f"peers.queues.{module}").serve(Path(folder), **settings) as queue:
            yield queue, counter


async def wait_for_end(queue: Queue, counter: Path, total: int) -> None:
    """Wait until so many tasks have run since the counter was empty, and the system has stored their ends."""
    await until(lambda: counter.stat().st_size >= total)
    deadline = time.perf_counter() + PATIENCE
    while not await queue.is_drained():
        assert time.perf_counter() < deadline, f"{queue.name} has not stored the end of its tasks"
        await asyncio.sleep(0.01)
    assert counter.stat().st_size == total, f"{queue.name} has run a task twice"


async def load(queue: Queue, counter: Path, seconds: float) -> float:
    """Enqueue for some seconds, wait for the end of all tasks, and return the tasks a second."""
    began, earlier = time.perf_counter(), counter.stat().st_size
    sent: list[None] = []  # threads can append to a list, but not add to a number
    room_for_tasks, room_for_threads = asyncio.Event(), threading.Event()
    has_room = room_for_threads if queue.is_blocking else room_for_tasks

    async def send_in_task() -> None:
        while await room_for_tasks.wait() and time.perf_counter() < began + seconds:
            sent.append(None)
            await queue.enqueue()

    def send_in_thread() -> None:
        while room_for_threads.wait(PATIENCE) and time.perf_counter() < began + seconds:
            sent.append(None)
            queue.enqueue()

    jobs = [in_threads([send_in_thread] * SENDERS)] if queue.is_blocking else [send_in_task() for _ in range(SENDERS)]
    senders = asyncio.gather(*jobs)
    while not senders.done():
        if earlier + len(sent) - counter.stat().st_size < WAITING_MAX or time.perf_counter() >= began + seconds:
            has_room.set()
        else:
            has_room.clear()
        await asyncio.sleep(0.01)
    await senders
    await wait_for_end(queue, counter, earlier + len(sent))
    return len(sent) / (time.perf_counter() - began)


async def warm_up(queue: Queue, counter: Path, seconds: float) -> None:
    earlier = counter.stat().st_size
    await (asyncio.to_thread(queue.enqueue) if queue.is_blocking else queue.enqueue())
    await until(lambda: counter.stat().st_size > earlier)  # a worker has started
    await load(queue, counter, seconds)


async def drain(queue: Queue, counter: Path, backlog: int) -> float:
    """Return the tasks a second, from the first one on."""
    await until(lambda: counter.stat().st_size)
    began, earlier = time.perf_counter(), counter.stat().st_size
    await wait_for_end(queue, counter, backlog)
    return (backlog - earlier) / (time.perf_counter() - began)


class Comparison:
    """Measures the systems of one workload."""

    def __init__(self, server: PostgresServer, workload: Workload, options: argparse.Namespace) -> None:
        self._server = server
        self._workload = workload
        self._options = options

    async def measure(self, candidates: Sequence[Candidate], kind: str) -> list[list[Result]]:
        """Return the result of each round, for each candidate. The list is empty if it has no such functions."""
        styles = [await self._choose_style(one, kind) if kind in one.kinds else None for one in candidates]
        series: list[list[Result]] = [[] for _ in candidates]
        for _ in range(self._options.rounds):
            for candidate, style, results in zip(candidates, styles, series, strict=True):
                if style is not None:
                    results.append(await self._measure_once(candidate, kind, style, 1.0))
        return series

    async def _choose_style(self, candidate: Candidate, kind: str) -> Style:
        styles = candidate.styles_for(kind, BACKLOG_WORKERS if self._workload.has_backlog else None)
        if len(styles) == 1 or candidate.module not in self._options.trial:
            return styles[0]
        results = [await self._measure_once(candidate, kind, style, TRIAL_SHARE) for style in styles]
        return max(results, key=lambda result: result.rate).style

    async def _measure_once(self, candidate: Candidate, kind: str, style: Style, share: float) -> Result:
        """Start a system, and measure it for a share of the usual time or backlog."""
        settings: Style = candidate.options | style | {"kind": kind}
        is_ours = candidate.module == "quorate"
        if self._workload.has_backlog:
            settings["backlog"] = round(share * self._options.backlog)
        if self._workload.has_nodes and is_ours:
            settings["nodes"] = self._options.nodes
        async with start_system(self._server, candidate.module, settings) as (queue, counter):
            if self._workload.has_backlog:
                rate = await drain(queue, counter, settings["backlog"])
            else:
                # Quorate is measured only when it has begun to erase.
                await warm_up(queue, counter, RETENTION_SECONDS + 1 if is_ours else WARM_UP_SECONDS)
                rate = await load(queue, counter, share * self._options.seconds)
        label = f"{self._workload.title}, {kind}: {queue.name} {show(style)}"
        print(f"{time.strftime('%X')} {label}: {rate:,.0f}", file=sys.stderr)
        return Result(queue, style, rate)


def show(style: Style) -> str:
    return ", ".join(f"{name}={value}" for name, value in style.items())


def rate_cells(ours: list[Result], theirs: list[Result]) -> list[str]:
    """Return the rate of a system, and Quorate's ratio to it."""
    if not theirs:
        return ["–", ""]
    ratios = [our.rate / their.rate for our, their in zip(ours, theirs, strict=True)]
    return [spread(result.rate for result in theirs), "" if theirs is ours else spread(ratios, ".2g")]


def setup_cells(results: list[Result]) -> list[str]:
    """Describe a system from one result for each kind of function. Only what differs is named twice."""
    descriptions = [(show(result.style), result.queue.syncs, result.queue.cleans) for result in results]
    return [" / ".join(dict.fromkeys(texts)) for texts in zip(*descriptions, strict=True)]


async def print_rates(peers: Collection[str], options: argparse.Namespace) -> None:
    """Print the rates of Quorate and of these peers, and how each was set up."""
    rows, setups = [], []
    with start_postgres() as server:
        for workload in (WORKLOADS[name] for name in options.workloads):
            comparison = Comparison(server, workload, options)
            candidates = [one for one in workload.candidates if one.module in ("quorate", *peers)]
            if options.send and candidates[0] is QUORATE:
                others = [one for one in candidates[1:] if one is not WITH_START]
                candidates = [QUORATE._replace(options={"send": options.send}), *others]
            columns = [await comparison.measure(candidates, kind) for kind in options.kinds]
            for number in range(len(candidates)):
                if firsts := [column[number][0] for column in columns if column[number]]:
                    names = ["" if number else workload.title, firsts[0].queue.name]
                    rows.append(names + [cell for column in columns for cell in rate_cells(column[0], column[number])])
                    setups.append(names + setup_cells(firsts))
    head = ["tasks a second", "system"]
    for kind in options.kinds:
        head += [f"{kind} function", "Quorate over it"]
    print(table(head, rows), end="\n\n")
    print(table(["", "system", "style", "what is synced", "clean-up"], setups), flush=True)
