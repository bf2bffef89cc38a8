"""Whether the cost of an empty task stays the same as an app grows.

    workers   a burst from one `enqueue_many`, which keeps them busy, and 150 single tasks a second, which do not
    waiting   two workers take some tasks from a queue in which many more wait; their enqueue does not count
    groups    the same, with a backlog that is spread over groups

The processor time is that of the sender, the workers and the servers until the tasks are erased, net of what these
processes use at rest. Each worker has `concurrency=8`. With --before, the builds take turns, part by part.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

from common.output import machine, spread, table
from common.processes import MAIN
from common.pythons import comparable_python
from common.services import isolate_services, new_cluster
from components.task_scale_app import Loads, Sample, connect
from peers.queues.common import run
from quorate.testing import PostgresServer, ProcessCluster

SERVICES = {"nodes": "three nodes", "postgres": "PostgreSQL"}
PARTS = ("workers", "waiting", "groups")
WORKERS = 2
TASKS_PER_GROUP = 2
"""How many tasks each group has at the end of a measurement, if there are the most groups."""


class Row(NamedTuple):
    load: str
    size: str
    idle_share: float
    microseconds: list[float]
    rates: list[float]


class Parts:
    """Each public method measures one part on one service, and yields its rows."""

    def __init__(self, service: str, options: argparse.Namespace) -> None:
        self._service, self._options = service, options

    @contextlib.asynccontextmanager
    async def _new_app(self) -> AsyncIterator[Loads]:
        servers: ProcessCluster | PostgresServer
        if self._service == "nodes":
            servers = ProcessCluster(3)
        elif self._service == "postgres":
            servers = PostgresServer({"max_connections": 1500})
        else:
            servers = new_cluster(self._service, self._options.servers)
        with servers:
            async with connect(servers.url) as loads:
                yield loads

    async def _repeat(self, load: str, size: str, loads: Loads, measure: Callable[[], Awaitable[Sample]]) -> Row:
        microseconds, rates = map(list, zip(*[await measure() for _ in range(self._options.rounds)], strict=True))
        print(f"{time.strftime('%X')} {self._service}, {load}, {size}: {spread(microseconds)} µs", file=sys.stderr)
        return Row(load, size, loads.idle_share, microseconds, rates)

    async def workers(self) -> AsyncIterator[Row]:
        options = self._options
        async with self._new_app() as loads:
            for size in sorted(options.workers):
                await loads.grow(size)
                await loads.rest(options.seconds)
                title = f"{size} workers"
                yield await self._repeat("a burst", title, loads, lambda: loads.burst(options.tasks))
                yield await self._repeat("single tasks", title, loads, lambda: loads.trickle(options.seconds))

    async def waiting(self) -> AsyncIterator[Row]:
        for size in self._options.waiting:
            yield await self._measure_backlog("a backlog", f"{size:,} waiting", size, 1)

    async def groups(self) -> AsyncIterator[Row]:
        waiting = TASKS_PER_GROUP * max(self._options.groups)
        for size in self._options.groups:
            yield await self._measure_backlog(f"a backlog of {waiting:,}", f"{size:,} groups", waiting, size)

    async def _measure_backlog(self, load: str, size: str, waiting: int, groups: int) -> Row:
        async def fill_and_drain() -> Sample:
            await loads.fill(waiting + self._options.tasks, groups)
            return await loads.drain(self._options.tasks)

        async with self._new_app() as loads:
            await loads.grow(WORKERS)
            await loads.fill(waiting + self._options.tasks, groups)
            await loads.rest(self._options.seconds)
            return await self._repeat(load, size, loads, fill_and_drain)


async def collect(service: str, part: str, options: argparse.Namespace) -> list[Row]:
    return [row async for row in getattr(Parts(service, options), part)()]


def collect_before(service: str, part: str, options: argparse.Namespace) -> list[Row]:
    command = [options.before, MAIN, "task-scale", *sys.argv[1:], f"--on={service}", f"--only={part}", "--json"]
    return list(itertools.starmap(Row, json.loads(subprocess.check_output(command))))


def cells(row: Row, base: Row) -> list[str]:
    """Return the figures of a row, each with its ratio to that of ``base``."""
    texts = [f"{row.idle_share:.1%}"]
    for figures, bases in (row.microseconds, base.microseconds), (row.rates, base.rates):
        texts += [spread(figures), f"{statistics.median(figures) / statistics.median(bases):.2f}"]
    return texts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument(
        "--on", nargs="+", default=list(SERVICES), metavar="SERVICE",
        help="nodes, postgres, etcd-3.5, zookeeper-3.8 or consul-1.8",
    )  # fmt: skip
    parser.add_argument("--servers", type=int, choices=(1, 3), default=1, help="of etcd, ZooKeeper or Consul")
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 8, 64])
    parser.add_argument("--waiting", nargs="+", type=int, default=[1000, 1_000_000])
    parser.add_argument("--groups", nargs="+", type=int, default=[1, 100, 10_000])
    parser.add_argument("--tasks", type=int, default=5000, help="in each measurement of a burst or a backlog")
    parser.add_argument("--seconds", type=float, default=5.0, help="of each measurement at rest or of single tasks")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--before", type=comparable_python, metavar="PYTHON", help="also measure the build in it")
    parser.add_argument("--json", action="store_true", help="print only the figures of this build")
    options = parser.parse_args()
    if servers := [name for name in options.on if name not in SERVICES]:
        isolate_services(servers)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cases = list(itertools.product(options.on, options.only))
    if options.json:
        print(json.dumps([row for service, part in cases for row in run(collect(service, part, options))]))
        return
    print(machine(), end="\n\n", flush=True)
    lines = []
    for service, part in cases:
        rows, name = run(collect(service, part, options)), SERVICES.get(service, service)
        if options.before:
            for row, base in zip(rows, collect_before(service, part, options), strict=True):
                lines += [[name, row.load, row.size, *cells(row, base)], ["", "", "before", *cells(base, base)]]
        else:
            for load in dict.fromkeys(row.load for row in rows):
                series = [row for row in rows if row.load == load]
                lines += [[name, load, row.size, *cells(row, series[0])] for row in series]
    ratio = "over before" if options.before else "over the first size"
    print(table(["on", "load", "size", "a core at rest", "µs for each task", ratio, "tasks a second", ratio], lines))
