"""The node's cost per queue item while many consumers wait: `python -m bench queues`.

The node is a process of its own, and the consumers are asyncio tasks on ten clients. Each consumer acknowledges its
item and asks for the next one. There are three loads:

    burst      as many items arrive at once as there are consumers, and each consumer takes one
    trickle    the items arrive one at a time
    backlog    the queue holds four items for each consumer before the consumers start

The table shows requests, bytes of answers, log entries and CPU time of the node, each per item. Needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import AsyncExitStack

import quorate.aio
from common.processes import processor_seconds
from quorate.testing import ProcessCluster

LOADS = ("burst", "trickle", "backlog")
CLIENTS = 10
TIMEOUT_SECONDS = 600.0


async def read_counters(client: quorate.aio.Client, pid: int) -> list[float]:
    """Return the node's requests, bytes sent, log entries and CPU milliseconds so far, and the time in milliseconds."""
    status = await client.status()
    cpu_ms = processor_seconds(pid) * 1e3
    clients = status["clients"]
    return [clients["asks"], clients["bytes_sent"], status["commit"], cpu_ms, time.monotonic() * 1e3]


async def measure(cluster: ProcessCluster, load: str, consumers: int) -> list[float]:
    """Run one load, and return the increase of each counter per item."""
    name = f"{load}-{consumers}"
    pid = cluster.pid(cluster.names[0])
    items = 4 * consumers if load == "backlog" else max(consumers, 100) if load == "trickle" else consumers
    acknowledged = asyncio.Semaphore(0)

    async def consume(queue: quorate.aio.Queue) -> None:
        while item := await queue.get(TIMEOUT_SECONDS):
            await item.ack(timeout=TIMEOUT_SECONDS)
            acknowledged.release()
            if load == "burst":
                return

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await quorate.aio.connect(cluster.url)) for _ in range(CLIENTS + 1)]
        producer = clients.pop()
        queue = producer.queue(name)
        queues = [client.queue(name) for client in clients]
        if load == "backlog":
            await queue.put_many([b"item"] * items)
        before = await read_counters(producer, pid)
        tasks = [asyncio.create_task(consume(queues[number % CLIENTS])) for number in range(consumers)]
        if load != "backlog":
            while (await producer.status())["queues"]["parked"] < consumers:
                await asyncio.sleep(0.05)
            before = await read_counters(producer, pid)
        if load == "burst":
            await queue.put_many([b"item"] * items)
        for _ in range(items):
            if load == "trickle":
                await queue.put(b"item")
            await acknowledged.acquire()
        after = await read_counters(producer, pid)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return [(end - start) / items for start, end in zip(before, after, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--consumers", type=int, nargs="+", default=[10, 100, 400], help="default: 10 100 400")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS, help="default: all")
    options = parser.parse_args()
    if min(options.consumers) < 1:
        parser.error(f"invalid --consumers {min(options.consumers)}: expected 1 or more")

    print("| load | consumers | requests | bytes | log entries | node CPU | elapsed |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for load in options.loads:
        for consumers in options.consumers:
            with ProcessCluster(1) as cluster:
                requests, size, entries, cpu_ms, elapsed_ms = asyncio.run(measure(cluster, load, consumers))
            cells = f"{requests:.1f} | {size:,.0f} | {entries:.1f} | {cpu_ms:.2f} ms | {elapsed_ms:.1f} ms"
            print(f"| {load} | {consumers} | {cells} |", flush=True)
