"""The part `cost` of `python -m bench tasks`: the processor time of an empty task, from its enqueue to its erasure.

It counts the sender, two workers and the servers. A backlog is stored before the workers begin, and their start does
not count. Single tasks arrive at a steady rate, and are measured while earlier ones are erased.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from common.output import spread, table
from common.processes import family_seconds
from peers.durable.common import PATIENCE, until
from peers.queues.candidates import NARROW, WORKLOADS, Candidate, Workload
from peers.queues.common import RETENTION_SECONDS, Queue, in_threads
from peers.queues.rates import start_postgres, start_system, wait_for_end
from quorate.testing import PostgresServer

WORKERS = 2
ARRIVALS_PER_SECOND = 150
STEADY_SENDERS = 8
STEADY_FACTOR = 2
"""Single tasks are measured for so many times ``--seconds``, because the system counts processor time in ticks."""
ERASURE_POLL_SECONDS = 0.25
PEERS = ("dramatiq", "pgqueuer")
TITLES = {
    "nodes-backlog": "a backlog, beside Redis",
    "postgres-backlog": "a backlog, on PostgreSQL",
    "nodes": f"{ARRIVALS_PER_SECOND} single tasks a second, beside Redis",
    "postgres": f"{ARRIVALS_PER_SECOND} single tasks a second, on PostgreSQL",
}


class Cost(NamedTuple):
    system: str
    microseconds: float
    rate: float


async def send_steadily(queue: Queue, count: int) -> None:
    """Enqueue tasks one by one, each at its time."""
    began = time.monotonic()

    def seconds_until(number: int) -> float:
        return max(began + number / ARRIVALS_PER_SECOND - time.monotonic(), 0.0)

    async def send_in_task(first: int) -> None:
        for number in range(first, count, STEADY_SENDERS):
            await asyncio.sleep(seconds_until(number))
            await queue.enqueue()

    def send_in_thread(first: int) -> None:
        for number in range(first, count, STEADY_SENDERS):
            time.sleep(seconds_until(number))
            queue.enqueue()

    if queue.is_blocking:
        await in_threads([functools.partial(send_in_thread, first) for first in range(STEADY_SENDERS)])
    else:
        await asyncio.gather(*map(send_in_task, range(STEADY_SENDERS)))


async def measure_singles(queue: Queue, counter: Path, seconds: float) -> Cost:
    total = counter.stat().st_size
    for count in 1, round((RETENTION_SECONDS + 1) * ARRIVALS_PER_SECOND):  # the workers start, and begin to erase
        await send_steadily(queue, count)
        await wait_for_end(queue, counter, total := total + count)
    count, spent, began = round(seconds * ARRIVALS_PER_SECOND), family_seconds(), time.monotonic()
    await send_steadily(queue, count)
    await wait_for_end(queue, counter, total + count)
    return Cost(queue.name, 1e6 * (family_seconds() - spent) / count, count / (time.monotonic() - began))


async def measure_backlog(queue: Queue, counter: Path, backlog: int) -> Cost:
    await until(lambda: counter.stat().st_size)
    spent, began, count = family_seconds(), time.monotonic(), backlog - counter.stat().st_size
    assert count, f"{queue.name} has drained its backlog at once: choose a larger one"
    await wait_for_end(queue, counter, backlog)
    rate = count / (time.monotonic() - began)
    async with asyncio.timeout(PATIENCE):
        while not await queue.is_erased():
            await asyncio.sleep(ERASURE_POLL_SECONDS)
    return Cost(queue.name, 1e6 * ((family_seconds() - spent) / count + queue.backlog_seconds / backlog), rate)


async def measure(
    server: PostgresServer, workload: Workload, candidate: Candidate, kind: str, options: argparse.Namespace
) -> Cost:
    settings = candidate.options | candidate.styles_for(kind, WORKERS)[0] | {"kind": kind}
    if workload.has_backlog:
        settings["backlog"] = options.backlog
    if workload.has_nodes and candidate is NARROW:
        settings["nodes"] = options.nodes
    async with start_system(server, candidate.module, settings) as (queue, counter):
        if workload.has_backlog:
            cost = await measure_backlog(queue, counter, options.backlog)
        else:
            cost = await measure_singles(queue, counter, STEADY_FACTOR * options.seconds)
    print(f"{time.strftime('%X')} {cost.system}: {cost.microseconds:,.0f} µs, {cost.rate:,.0f}/s", file=sys.stderr)
    return cost


def cells(ours: list[Cost], theirs: list[Cost]) -> list[str]:
    """Return the processor time and the rate of a system, each with Quorate's ratio to it."""
    row = [theirs[0].system]
    for figure in "microseconds", "rate":
        ratios = [getattr(our, figure) / getattr(their, figure) for our, their in zip(ours, theirs, strict=True)]
        row += [spread(getattr(cost, figure) for cost in theirs), "" if theirs is ours else spread(ratios, ".2f")]
    return row


async def print_costs(peers: Collection[str], options: argparse.Namespace) -> None:
    """Print the costs of Quorate, and of those among ``PEERS`` that are named."""
    with start_postgres() as server:
        for kind in options.kinds:
            rows = []
            for name in (name for name in TITLES if name in options.workloads):
                workload = WORKLOADS[name]
                candidates = [NARROW, *(one for one in workload.candidates if one.module in {*PEERS} & {*peers})]
                series: list[list[Cost]] = [[] for _ in candidates]
                for _ in range(options.rounds):
                    for candidate, costs in zip(candidates, series, strict=True):
                        costs.append(await measure(server, workload, candidate, kind, options))
                rows += [[TITLES[name] if costs is series[0] else "", *cells(series[0], costs)] for costs in series]
            head = [f"{kind} function", "system", "µs for each", "Quorate over it", "tasks a second", "Quorate over it"]
            print(table(head, rows), end="\n\n", flush=True)
