"""The part `stalls`: one of three workers stands still for two seconds in three, or is killed.

The victim is the oldest worker, which also does the upkeep of tasks. Each measurement has a new app on one PostgreSQL,
and is compared with the seconds before its fault.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import quorate.app as q
from common.output import table
from hosting.deployment import WORKERS
from hosting.log import LOG, Log, note
from hosting.tasks import PLACES, on_loop
from peers.durable.common import python, until
from quorate.app.tasks.roster import counters_of
from quorate.testing import PostgresServer

HEALTHY_SECONDS = 2.0
FAULT_SECONDS = 6.0
"""Two stalls, or about the time until the session of a killed worker has ended."""
WARM_UP_SECONDS = 0.5
ARRIVALS_PER_SECOND = 50

Fault = Callable[[subprocess.Popen[bytes]], Awaitable[None]]

app = q.App("stalls")
queue = app.queue("default", concurrency=PLACES)
work = app.task(on_loop)


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the part stalls")
    group.add_argument("--stall-rounds", type=int, default=3, metavar="N")
    group.add_argument("--task-seconds", type=float, default=0.05, help="how long each task sleeps")


async def stall(worker: subprocess.Popen[bytes]) -> None:
    for _ in range(2):
        worker.send_signal(signal.SIGSTOP)
        await asyncio.sleep(FAULT_SECONDS / 3)
        worker.send_signal(signal.SIGCONT)
        await asyncio.sleep(FAULT_SECONDS / 6)


async def kill(worker: subprocess.Popen[bytes]) -> None:
    worker.kill()
    await asyncio.sleep(FAULT_SECONDS)


def read_log() -> Log:
    return Log(Path(os.environ[LOG]))


@contextlib.asynccontextmanager
async def deploy(server: PostgresServer) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Run the workers of a new app with a new log, connect to it, and yield the oldest worker."""
    url, command = server.store_url(), ("quorate", "app", "run", f"{__name__}:app", "--log-level=error")
    with contextlib.ExitStack() as stack:
        os.environ[LOG] = stack.enter_context(tempfile.NamedTemporaryFile()).name
        async with app.connect(url) as caller:
            names = [f"worker-{number}" for number in range(WORKERS)]
            workers = {name: stack.enter_context(python(*command, f"--name={name}", QUORATE_URL=url)) for name in names}
            await until(lambda: len(caller.watcher.table.workers) == WORKERS)
            await work.execute("first", 0.0)
            yield workers[counters_of(caller.watcher.table)[0].name]


async def drain(server: PostgresServer, fault: Fault, task_seconds: float) -> tuple[float, ...]:
    """Return the tasks a second before and during a fault, and the ratio."""
    count = round(WORKERS * PLACES / task_seconds * (WARM_UP_SECONDS + HEALTHY_SECONDS + FAULT_SECONDS))
    async with deploy(server) as victim:
        await queue.pause()
        await work.aenqueue_many((str(number), task_seconds) for number in range(count))
        await queue.resume()
        await asyncio.sleep(WARM_UP_SECONDS + HEALTHY_SECONDS)
        began = time.monotonic()
        await fault(victim)
        ends = [end - began for end in read_log().first_times("done").values()]
    healthy = sum(-HEALTHY_SECONDS <= end < 0 for end in ends) / HEALTHY_SECONDS
    faulty = sum(0 <= end < FAULT_SECONDS for end in ends) / FAULT_SECONDS
    return healthy, faulty, faulty / healthy


async def send(prefix: str, seconds: float, task_seconds: float) -> None:
    """Enqueue tasks at a steady rate, however long each enqueue takes."""

    async def send_one(number: int) -> None:
        await asyncio.sleep(number / ARRIVALS_PER_SECOND)
        note(os.environ[LOG], "sent", f"{prefix}-{number}")
        await work.aenqueue(f"{prefix}-{number}", task_seconds)

    await asyncio.gather(*map(send_one, range(round(seconds * ARRIVALS_PER_SECOND))))


def waits_of(prefix: str) -> list[float]:
    log = read_log()
    begun = log.first_times("begun")
    return [begun[task] - sent for task, sent in log.first_times("sent", prefix).items()]


async def arrive(server: PostgresServer, fault: Fault, task_seconds: float) -> tuple[float, ...]:
    """Return the median wait before and during a fault, and the longest wait."""
    async with deploy(server) as victim:
        await send("healthy", HEALTHY_SECONDS, task_seconds)
        await asyncio.gather(fault(victim), send("faulty", FAULT_SECONDS, task_seconds))
        await until(lambda: (log := read_log()).first_times("sent").keys() <= log.first_times("begun").keys())
        return statistics.median(waits_of("healthy")), statistics.median(waits_of("faulty")), max(waits_of("faulty"))


def summarize(values: Sequence[float]) -> str:
    median = statistics.median(values)
    style = ",.0f" if median > 20 else ".2f"
    return f"{median:{style}} ({min(values):{style}} to {max(values):{style}})"


async def measure(options: argparse.Namespace) -> None:
    print(
        f"{WORKERS} workers with `concurrency={PLACES}`, and tasks that sleep for {options.task_seconds:g} s. "
        f"Each fault is measured for {FAULT_SECONDS:g} s. Median and range of {options.stall_rounds} rounds.\n"
    )
    arrivals = f"{ARRIVALS_PER_SECOND} tasks arrive a second"
    scenarios = (
        (drain, ["a backlog drains", "tasks a second before", "during the fault", "ratio"]),
        (arrive, [arrivals, "median wait before, s", "during the fault, s", "longest wait, s"]),
    )
    with PostgresServer() as server:
        for scenario, head in scenarios:
            rows = []
            for name, fault in ("stalled", stall), ("killed", kill):
                rounds = [await scenario(server, fault, options.task_seconds) for _ in range(options.stall_rounds)]
                rows.append([f"a worker is {name}", *map(summarize, zip(*rounds, strict=True))])
            print(table(head, rows), end="\n\n", flush=True)
