"""What an enqueued task costs from `enqueue` to its erasure, and how long it waits behind a burst.

    writes   commits and row writes of a single task, as a watch on the node sees them
    cost     the worker's processor time, until the last key of the tasks is gone
    keys     the keys that a completed task keeps
    wal      PostgreSQL's WAL until a task's end
    burst    the wait of an urgent task and of a small tenant's, after `enqueue_many`

Each task has 200 bytes of arguments. With --before, the two builds take turns. Both must store tasks as rows.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import quorate
from common.output import machine, table
from common.processes import BENCH, child, processor_seconds, receive, send
from common.pythons import comparable_python
from quorate.testing import PostgresServer, ProcessCluster

PATIENCE = 120.0
COUNTED_TASKS = 200
TASK_KEYS = b"task-"
"""All folders that hold tasks begin with this."""

Rows = Iterator[list[str]]


class Deployment:
    """The sender and the worker of one build, on a service of their own."""

    def __init__(self, stack: contextlib.ExitStack, python: str, url: str) -> None:
        os.environ["PYTHONPATH"] = str(BENCH)
        self.client = stack.enter_context(quorate.connect(url, timeout=PATIENCE)).namespace(".quorate/app/life/")
        self._processes = {}
        self._enqueued = 0
        for role in ("sender", "worker"):
            self._processes[role] = stack.enter_context(child(["-m", f"{__name__}_app", role, url], python))
            stack.callback(self._processes[role].kill)
        self.complete("erased", 10)  # warms up

    def ask(self, role: str, *command: object) -> Any:
        send(self._processes[role], command)
        return receive(self._processes[role])

    def complete(self, task: str, count: int) -> None:
        """Enqueue tasks one by one, and wait until their ends are stored."""
        self._enqueued += count
        self.ask("sender", "enqueue", task, count)
        self.ask("worker", "wait_for_executions", self._enqueued)
        self.ask("sender", "wait_for_ends", task)

    def wait_for_erasure(self) -> None:
        wait_until(lambda: not self.client.count(prefix="task-ids/erased/"))

    def count_kept_keys(self) -> float:
        """Return the keys that a completed task keeps."""
        self.wait_for_erasure()
        before = self.client.count(prefix=TASK_KEYS)
        self.complete("kept", COUNTED_TASKS)
        return (self.client.count(prefix=TASK_KEYS) - before) / COUNTED_TASKS

    def count_writes(self) -> tuple[int, int]:
        """Return the commits and the row writes of one task."""
        self.wait_for_erasure()
        revisions = []
        with self.client.watch("", prefix=True) as watch:
            self.complete("erased", 1)
            self.wait_for_erasure()
            self.client.put("end", b"")
            for event in watch:
                if event.key == b"end":
                    break
                if event.key.startswith(TASK_KEYS):
                    revisions.append(event.revision)
        return len(set(revisions)), len(revisions)

    def measure_microseconds(self, count: int) -> float:
        def seconds() -> float:
            self.wait_for_erasure()
            return processor_seconds(self._processes["worker"].pid)

        before = seconds()
        self.complete("erased", count)
        return 1e6 * (seconds() - before) / count


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the keys of some tasks are still there after {PATIENCE:g} s")
        time.sleep(0.1)


def on_node(stack: contextlib.ExitStack, python: str) -> Deployment:
    return Deployment(stack, python, stack.enter_context(ProcessCluster(1)).url)


def row(title: str, values: Sequence[float], form: str) -> list[str]:
    """Return the figure of each build, and their ratio if there are two."""
    return [title, *map(form.format, values), *(f"{values[0] / before:.2f}" for before in values[1:])]


class Parts:
    """Each public method measures one part, and yields its rows."""

    def __init__(self, stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
        self._options = options
        self._pythons = [sys.executable, *filter(None, [options.before])]
        self.builds = [on_node(stack, python) for python in self._pythons]

    def writes(self) -> Rows:
        commits, writes = zip(*(build.count_writes() for build in self.builds), strict=True)
        yield row("commits in its whole life", commits, "{}")
        yield row("row writes in its whole life", writes, "{}")

    def cost(self) -> Rows:
        options = self._options
        rounds = [[build.measure_microseconds(options.tasks) for build in self.builds] for _ in range(options.rounds)]
        medians = [statistics.median(times) for times in zip(*rounds, strict=True)]
        yield row("the worker's processor time for that life", medians, "{:,.0f} µs")

    def keys(self) -> Rows:
        yield row("keys that stay for its retention", [build.count_kept_keys() for build in self.builds], "{:.1f}")

    def wal(self) -> Rows:
        sizes = []
        with PostgresServer() as server:
            for python in self._pythons:
                with contextlib.ExitStack() as stack:
                    build = Deployment(stack, python, server.store_url())
                    start = server.sql("SELECT pg_current_wal_insert_lsn()")
                    build.complete("kept", self._options.tasks)
                    size = int(server.sql(f"SELECT pg_current_wal_insert_lsn() - '{start}'"))
                    sizes.append(size / self._options.tasks / 1000)
        yield row("WAL on PostgreSQL, until its end", sizes, "{:.1f} kB")

    def burst(self) -> Rows:
        for count in self._options.bursts:
            cells = []
            for python in self._pythons:
                with contextlib.ExitStack() as stack:
                    build = on_node(stack, python)
                    enqueued_at = build.ask("sender", "enqueue_behind_burst", count)
                    times = [build.ask("worker", "wait_for_beginning", text) for text in ("urgent", "tenant")]
                    cells.append(" / ".join(f"{begun_at - enqueued_at:.2f} s" for begun_at in times))
            yield [f"an urgent task / a small tenant's waits, after {count:,} others", *cells]


def main() -> None:
    names = ("writes", "cost", "keys", "wal", "burst")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--before", type=comparable_python, metavar="PYTHON", help="also measure the build in it")
    parser.add_argument("--tasks", type=int, default=1500, help="in each measurement of the parts cost and wal")
    parser.add_argument("--rounds", type=int, default=3, help="of the part cost")
    parser.add_argument("--bursts", type=int, nargs="+", default=[1000, 30_000], metavar="TASKS")
    options = parser.parse_args()
    print(machine(), end="\n\n")
    with contextlib.ExitStack() as stack:
        parts, head = Parts(stack, options), ["an enqueued task", "Quorate"]
        if options.before:
            head += [f"Quorate {parts.builds[1].ask('sender', 'version')}", "ratio"]
        rows = [cells for name in names if name in options.only for cells in getattr(parts, name)()]
    print(table(head, [cells + [""] * (len(head) - len(cells)) for cells in rows]))
