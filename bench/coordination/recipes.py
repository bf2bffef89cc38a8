"""Locks in one Python process, with three nodes, next to the floor: `python bench/recipes.py`.

Measures an uncontended lock in a thread and in asyncio, a sticky lock that its last holder acquires again, `held`, and
the hand-over among 2, 8 and 64 contenders, from the call of release to the next holder's running code. Everything runs
with the leader in this process and then over sockets. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
import timeit
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import quorate
from common.floor import Floor, describe_floor
from common.nodes import LedCluster, asyncio_client
from common.output import machine, table
from common.processes import TIMEOUT
from common.workloads import contend_with_tasks, contend_with_threads, median_round, quantiles, time_calls

LEASE = 10.0
CONTENDERS = (2, 8, 64)

Figures = dict[str, Any]


def uncontended(client: quorate.Client, count: int) -> Figures:
    """Time an uncontended ``with lock:``, which takes two durable commits."""
    lock = client.lock("alone", lease=LEASE)

    def work(number: int) -> None:
        with lock:
            pass

    return quantiles(time_calls(work, count + 1)[1:])  # the first one opens a session


async def uncontended_in_asyncio(cluster: LedCluster, count: int) -> Figures:
    times = []
    async with asyncio_client(cluster.target) as client:
        lock = client.lock("alone in a loop", lease=LEASE)
        for number in range(count + 1):
            start = time.perf_counter()
            async with lock:
                pass
            if number:
                times.append(time.perf_counter() - start)
    return quantiles(times)


def sticky(client: quorate.Client, count: int) -> float:
    """Return the nanoseconds in which the last holder acquires and releases a sticky lock again."""
    lock = client.sticky_lock("sticky", lease=LEASE)
    with lock:
        pass

    def once() -> None:
        lock.acquire()
        lock.release()

    rounds = timeit.repeat(once, number=count, repeat=5)
    return sorted(rounds)[2] / count * 1e9


def read_held(client: quorate.Client, count: int) -> float:
    """Return the nanoseconds of reading `held`, without those of the loop."""
    with client.lock("looked at", lease=LEASE) as lock:
        empty = min(timeit.repeat("pass", number=count, repeat=5))
        held = min(timeit.repeat("lock.held", globals={"lock": lock}, number=count, repeat=5))
    return (held - empty) / count * 1e9


def hand_over(client: quorate.Client, contenders: int, seconds: float, name: str) -> Figures:
    return quantiles(
        contend_with_threads(lambda: client.lock(name, lease=LEASE, timeout=TIMEOUT), contenders, seconds).times
    )


async def hand_over_in_asyncio(cluster: LedCluster, contenders: int, seconds: float, name: str) -> Figures:
    async with asyncio_client(cluster.target) as client:
        samples = await contend_with_tasks(lambda: client.lock(name, lease=LEASE, timeout=TIMEOUT), contenders, seconds)
    return quantiles(samples.times)


def run_rounds(cluster: LedCluster, floor: Floor, options: argparse.Namespace) -> Iterator[tuple[str, Figures]]:
    for number in range(options.rounds):
        yield "floor", floor.run(1, 1000)
        yield "alone", uncontended(cluster.client, options.count)
        yield "alone asyncio", asyncio.run(uncontended_in_asyncio(cluster, options.count))
        for contenders in CONTENDERS:
            name = f"contended {number} {contenders}"
            yield f"{contenders}", hand_over(cluster.client, contenders, options.seconds, name)
            row = asyncio.run(hand_over_in_asyncio(cluster, contenders, options.seconds, name + " asyncio"))
            yield f"{contenders} asyncio", row


def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, Any] = {"machine": machine()}
    for where in ("embedded", "sockets"):
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-recipes-", dir=options.dir or "."))
            cluster, floor = LedCluster(stack, folder, embedded=where == "embedded"), Floor(folder)
            for number in range(2000):
                cluster.client.put(f"key-{number}", bytes(90))
            rows: dict[str, list[Figures]] = {}
            for name, row in run_rounds(cluster, floor, options):
                rows.setdefault(name, []).append(row)
            medians = {name: median_round(rounds, "p50_us") for name, rounds in rows.items()}
            figures = {"sticky_ns": sticky(cluster.client, 20_000), "held_ns": read_held(cluster.client, 200_000)}
            results[where] = {"rows": medians, **figures}
    return results


def render(result: dict[str, Any]) -> str:
    titles = {
        "alone": "uncontended lock and release in a thread",
        "alone asyncio": "the same in asyncio",
        **{f"{count}": f"hand-over, {count} threads" for count in CONTENDERS},
        **{f"{count} asyncio": f"hand-over, {count} asyncio tasks" for count in CONTENDERS},
    }
    body = []
    for name, title in titles.items():
        cells = [title]
        for where in ("embedded", "sockets"):
            rows = result[where]["rows"]
            row, floor = rows[name], rows["floor"]
            ratio = f"{row['p50_us'] / floor['p50_us']:.2f}×"
            cells += [f"{row['p50_us']:,.0f} / {row['p99_us']:,.0f}", ratio]
        body.append(cells)
    head = ["p50 / p99, µs", "leader in this process", "of the floor of one commit", "over sockets", "of the floor"]

    def both(figure: str) -> str:
        return f"{result['embedded'][figure]:.0f} ns embedded, {result['sockets'][figure]:.0f} ns over sockets"

    return "\n".join(
        [
            result["machine"],
            "",
            table(head, body),
            "",
            f"`held`: {both('held_ns')}; sticky lock, acquired again and released: {both('sticky_ns')}",
            "",
            describe_floor(result["embedded"]["rows"]["floor"]),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="locks in each round")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of each hand-over measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
