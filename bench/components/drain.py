"""How fast two workers drain a backlog of empty tasks with `concurrency=8`, and what a limit costs a workflow.

    enqueued   tasks from one `enqueue_many`
    paused     tasks that a pause has made into waiting runs; the time begins with the end of the pause
    free       runs of three steps, from 64 callers
    limited    the same runs under a limit that never binds

The processor time is that of the sender, the workers and the nodes or PostgreSQL, from the first request to the last
erasure. With --before, the two builds take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from common.output import machine, spread, table
from common.processes import BENCH, child, database_seconds, processor_seconds, receive, send
from common.pythons import comparable_python
from components.drain_app import WORKERS
from peers.durable.common import process
from peers.queues.common import COUNTER
from quorate.testing import PostgresServer, ProcessCluster

APP = f"{__name__}_app"
WARM_UP_COUNT = 200
SERVICES = {"nodes": "three nodes", "postgres": "PostgreSQL alone"}
WORKLOADS = {
    "enqueued": "enqueued tasks",
    "paused": "tasks that have waited in a pause",
    "free": "runs without a limit",
    "limited": "runs with a limit that never binds",
}


class Sample(NamedTuple):
    rate: float
    microseconds: float


class Deployment:
    """The sender and the workers of one build, on a service of their own."""

    def __init__(self, stack: contextlib.ExitStack, python: str, service: str) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        (counter := Path(folder, "counter")).touch()
        os.environ.update({"PYTHONPATH": str(BENCH), COUNTER: str(counter)})
        self._database = stack.enter_context(PostgresServer()) if service == "postgres" else None
        if self._database is None:
            cluster = stack.enter_context(ProcessCluster(3))
            url, self._pids = cluster.url, list(map(cluster.pid, cluster.names))
        else:
            url, self._pids = self._database.url, []
        command = python, "-m", "quorate", "app", "run", f"{APP}:app", f"--url={url}", "--log-level=error"
        self._pids += [stack.enter_context(process(*command)).pid for _ in range(WORKERS)]
        self._sender = stack.enter_context(child(["-m", APP, url], python))
        self._pids.append(self._sender.pid)
        self.ask("wait_for_workers")
        for workload in ("enqueued", "free", "limited"):
            self.ask(workload, WARM_UP_COUNT)
        self.ask("wait_for_erasure")

    def ask(self, *command: object) -> Any:
        send(self._sender, command)
        return receive(self._sender)

    def _read_processor_seconds(self) -> float:
        return sum(map(processor_seconds, self._pids)) + (database_seconds(self._database) if self._database else 0.0)

    def measure(self, workload: str, count: int) -> Sample:
        before = self._read_processor_seconds()
        seconds = self.ask(workload, count)
        self.ask("wait_for_erasure")
        return Sample(count / seconds, 1e6 * (self._read_processor_seconds() - before) / count)


def cells(samples: list[Sample]) -> list[str]:
    return [spread(sample.rate for sample in samples), spread(sample.microseconds for sample in samples)]


def ratio_cells(samples: list[Sample], bases: list[Sample]) -> list[str]:
    """Return the medians of the rounds' own ratios."""
    pairs = list(zip(samples, bases, strict=True))
    return [spread((sample[column] / base[column] for sample, base in pairs), ".2f") for column in range(2)]


def measure_service(service: str, options: argparse.Namespace) -> Iterator[list[str]]:
    with contextlib.ExitStack() as stack:
        builds = [Deployment(stack, python, service) for python in (sys.executable, options.before) if python]
        names = ["this build", *(f"Quorate {build.ask('version')}" for build in builds[1:])]
        samples: dict[str, list[list[Sample]]] = {workload: [[] for _ in builds] for workload in options.only}
        for _ in range(options.rounds):
            for workload in options.only:
                for build, series in zip(builds, samples[workload], strict=True):
                    series.append(build.measure(workload, options.count))
    for workload, (ours, *others) in samples.items():
        for name, series in zip(names, (ours, *others), strict=True):
            yield [SERVICES[service], WORKLOADS[workload], name, *cells(series)]
        for series in others:
            yield [SERVICES[service], WORKLOADS[workload], "ratio", *ratio_cells(ours, series)]
    if "free" in samples and "limited" in samples:
        for name, limited, free in zip(names, samples["limited"], samples["free"], strict=True):
            yield [SERVICES[service], "with the limit, over without", name, *ratio_cells(limited, free)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--on", nargs="+", choices=SERVICES, default=list(SERVICES))
    parser.add_argument("--before", type=comparable_python, metavar="PYTHON", help="also measure the build in it")
    parser.add_argument("--count", type=int, default=4000, help="tasks or runs in each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print(machine(), end="\n\n")
    rows = [row for service in options.on for row in measure_service(service, options)]
    print(table(["on", "work", "build", "a second", "µs of processor time for each"], rows))
