"""`enqueue` next to a put of the same client, `enqueue_many` next to a loop, and the rate of their relay.

Three nodes or one PostgreSQL sync to disk. Puts and tasks take turns, because the speed of a machine varies.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack

import quorate
import quorate.app as q
from common.nodes import free_addresses, start_nodes, url_of
from common.output import machine, table
from common.processes import resident_bytes
from quorate.app.tasks.intake.rows import INCOMING
from quorate.testing import PostgresServer

ROUNDS = 10
NAMES = (
    "a put", "`enqueue`", "`enqueue`, in puts", "`enqueue_many`, tasks a second", "`enqueue_many`, over a loop",
    "more memory after `enqueue_many`", "rows → completed tasks a second, in one worker",
)  # fmt: skip

app = q.App("enqueue")
app.queue("default")
completed: asyncio.Queue[None] = asyncio.Queue()


@app.task(retention=60)
async def render(order: int, template: str = "invoice") -> None:
    completed.put_nowait(None)


def seconds_each(count: int, function: Callable[[int], object]) -> float:
    began = time.perf_counter()
    for number in range(count):
        function(number)
    return (time.perf_counter() - began) / count


async def drain(url: str, count: int) -> float:
    """Return the tasks a second that a new worker completes, from the first one on."""
    async with app.run(url):
        await completed.get()
        began = time.perf_counter()
        for _ in range(count - 1):
            await completed.get()
        return count / (time.perf_counter() - began)


def measure(url: str, single_count: int, many_count: int, drained_count: int) -> list[str]:
    global completed
    os.environ["QUORATE_URL"], completed, value = url, asyncio.Queue(), bytes(100)
    with quorate.connect(url, timeout=60) as client:
        client.wait_ready(60)
        render.enqueue(0)
        puts, enqueues = [], []
        for turn in range(ROUNDS):
            puts.append(seconds_each(single_count, lambda number: client.put(f"{turn}/{number}", value)))  # noqa: B023
            enqueues.append(seconds_each(single_count, render.enqueue))
        put, enqueue = statistics.median(puts), statistics.median(enqueues)
        ratio = statistics.median(second / first for first, second in zip(puts, enqueues, strict=True))
        memory, began = resident_bytes(os.getpid()), time.perf_counter()
        render.enqueue_many((order,) for order in range(many_count))
        rate, growth = many_count / (time.perf_counter() - began), resident_bytes(os.getpid()) - memory
        client.namespace(f".quorate/app/{app.name}/").delete_range(prefix=INCOMING)
        render.enqueue_many((order,) for order in range(drained_count))
    return [
        f"{1e6 * put:,.0f} µs", f"{1e6 * enqueue:,.0f} µs", f"{ratio:.2f}", f"{rate:,.0f}", f"{rate * enqueue:.1f}",
        f"{growth / 2**20:.1f} MiB", f"{asyncio.run(drain(url, drained_count)):,.0f}",
    ]  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--single", type=int, default=300, help="puts and enqueues in each of ten rounds")
    parser.add_argument("--many", type=int, default=100_000, help="tasks of enqueue_many")
    parser.add_argument("--drained", type=int, default=20_000, help="tasks that a worker then completes")
    options = parser.parse_args()
    counts = options.single, options.many, options.drained
    print(machine(), end="\n\n")
    with ExitStack() as stack:
        addresses = free_addresses()
        start_nodes(stack, addresses, stack.enter_context(tempfile.TemporaryDirectory()))
        on_nodes = measure(url_of(addresses), *counts)
    with PostgresServer() as server:
        on_postgres = measure(server.store_url(), *counts)
    print(
        table(["one thread", "three nodes", "PostgreSQL alone"], list(zip(NAMES, on_nodes, on_postgres, strict=True)))
    )
