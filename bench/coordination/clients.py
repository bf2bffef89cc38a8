"""Durable puts and reads through the public client, with three nodes: `python -m bench clients`.

Measures single puts, `await client.put(...)` in many asyncio tasks, `put_many` and `get`. By default, the client
connects over sockets; with --embedded, this process runs the leader. The floor takes turns with the cluster and writes
to the same folder. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from contextlib import ExitStack
from typing import Any, Literal

import quorate
import quorate.aio
from common.floor import Floor, describe_floor
from common.nodes import LedCluster, asyncio_client
from common.output import machine, table
from common.workloads import median_round, quantiles, time_calls
from quorate import Client

VALUE = bytes(90)


async def awaited_puts(client: quorate.aio.Client, tasks: int, count: int) -> dict[str, float]:
    """Put from many tasks, each of which awaits one put at a time."""
    times: list[float] = []

    async def work(number: int) -> None:
        key = f"key-{number}"
        for _ in range(count // tasks):
            start = time.perf_counter()
            await client.put(key, VALUE)
            times.append(time.perf_counter() - start)

    start, cpu = time.perf_counter(), time.thread_time()
    await asyncio.gather(*(work(number) for number in range(tasks)))
    return figures_since(len(times), start, cpu, times)


def batched_puts(client: Client, count: int, batch: int) -> dict[str, float]:
    """Call put_many in a loop. The pairs are built before the clock starts."""
    batches = [
        [(f"key-{number % 1000}", VALUE) for number in range(first, first + batch)] for first in range(0, count, batch)
    ]
    start, cpu = time.perf_counter(), time.thread_time()
    done = sum(len(client.put_many(pairs)) for pairs in batches)
    return figures_since(done, start, cpu)


def single_puts(client: Client, count: int) -> dict[str, float]:
    start, cpu = time.perf_counter(), time.thread_time()
    times = time_calls(lambda number: client.put(f"key-{number % 1000}", VALUE), count)
    return figures_since(count, start, cpu, times)


def gets(client: Client, count: int, consistency: Literal["linearizable", "local"]) -> dict[str, float]:
    start, cpu = time.perf_counter(), time.thread_time()
    times = time_calls(lambda number: client.get(f"key-{number % 1000}", consistency=consistency), count)
    return figures_since(count, start, cpu, times)


def figures_since(count: int, start: float, cpu: float, times: list[float] | None = None) -> dict[str, float]:
    seconds, cpu = time.perf_counter() - start, time.thread_time() - cpu
    return {"rate": count / seconds, "python_us": cpu / count * 1e6, **(quantiles(times) if times else {})}


async def in_tasks(cluster: LedCluster, options: argparse.Namespace) -> dict[str, float]:
    async with asyncio_client(cluster.target) as client:
        await awaited_puts(client, options.tasks, options.tasks)  # opens connections and sessions, and grows the queues
        return await awaited_puts(client, options.tasks, options.count)


def measure(options: argparse.Namespace) -> dict[str, Any]:
    where = machine(options.dir or ".")
    with tempfile.TemporaryDirectory(prefix="bench-clients-", dir=options.dir or ".") as folder, ExitStack() as stack:
        floor = Floor(folder)
        cluster = LedCluster(stack, folder, embedded=options.embedded)
        client = cluster.client
        batched_puts(client, 10 * options.batch, options.batch)
        names = ("one", "tasks", "many", "get", "get local", "floor 1", "floor 1024")
        results: dict[str, list[Any]] = {name: [] for name in names}
        for _ in range(options.rounds):
            results["floor 1"].append(floor.run(1, 1000))
            results["one"].append(single_puts(client, 1000))
            results["get"].append(gets(client, 1000, "linearizable"))
            results["get local"].append(gets(client, 10_000, "local"))
            results["floor 1024"].append(floor.run(1024, 65_536))
            results["tasks"].append(asyncio.run(in_tasks(cluster, options)))
            results["many"].append(batched_puts(client, 2 * options.count, options.batch))
    return {
        "machine": where,
        "client": "in the leader's process" if options.embedded else "over sockets",
        "tasks": options.tasks,
        "batch": options.batch,
        "rows": {name: median_round(runs, "rate") for name, runs in results.items()},
    }


def render(result: dict[str, Any]) -> str:
    measured, rows = result["rows"], []
    for name, title, floor_name in (
        ("one", "one at a time", "floor 1"),
        ("tasks", f"{result['tasks']:,} asyncio tasks, each awaits its put", "floor 1024"),
        ("many", f"put_many of {result['batch']:,}", "floor 1024"),
    ):
        row, floor = measured[name], measured[floor_name]
        times = f"{row['p50_us']:,.0f} / {row['p99_us']:,.0f}" if "p50_us" in row else ""
        share = f"{row['rate'] / floor['rate']:.0%} of {floor['rate']:,.0f}"
        rows.append([title, f"{row['rate']:,.0f}", share, times, f"{row['python_us']:.2f}"])
    read, local = measured["get"], measured["get local"]
    head = ["durable puts of 90 B", "puts/s", "of the floor at the same window", "p50 / p99, µs"]
    head.append("Python thread, µs per put")
    return "\n".join(
        [
            f"{result['machine']}; client {result['client']}",
            "",
            table(head, rows),
            "",
            f"get, linearizable: p50 {read['p50_us']:.0f} µs, p99 {read['p99_us']:.0f} µs; "
            f"local: p50 {local['p50_us']:.1f} µs, p99 {local['p99_us']:.1f} µs",
            "",
            describe_floor(measured["floor 1"]),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--embedded", action="store_true", help="run the leader in this process")
    parser.add_argument("--count", type=int, default=102_400, help="puts in each round")
    parser.add_argument("--tasks", type=int, default=1024)
    parser.add_argument("--batch", type=int, default=4000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
