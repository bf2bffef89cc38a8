"""What locks, conditional writes and local reads cost the thread that calls them, on an embedded node.

Each lock is a new object with a new name, as in a web server. Writes and locks come from 64 asyncio tasks, unless
their row names a thread. The operations take turns. A ratio is computed within each round, and its baseline is the
nearest row above that has no ratio.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import quorate
import quorate.aio
from common.nodes import asyncio_client
from common.output import machine, spread, table
from common.private_network import isolate_network
from common.workloads import TIMEOUT, VALUE, key, p99
from peers.harness.members import Deployment
from peers.systems.redis import Redis
from quorate import op

TASKS = 64
TURN = 20 * TASKS
"""Operations in one turn."""
LOCKS_PER_SECOND = 2000
KEYS = [key(number) for number in range(TURN)]

Work = Callable[[str], Awaitable[Any]]
Times = dict[str, list[float]]
"""The seconds of each operation in each round."""

_orders = itertools.count()


def new_names() -> list[str]:
    return [f"order/{next(_orders)}" for _ in range(TURN)]


@contextlib.contextmanager
def embedded_node(**options: Any) -> Iterator[quorate.Node]:
    with quorate.Node("a", members={"a": "127.0.0.1:0"}, **options) as node:
        node.wait_ready(TIMEOUT)
        yield node


async def use_lock(client: Any, name: str) -> None:
    async with client.lock(name):
        pass


async def use_semaphore(client: quorate.aio.Client, name: str) -> None:
    async with client.semaphore(name, 2).acquire():
        pass


@contextlib.asynccontextmanager
async def redis_locks() -> AsyncIterator[dict[str, Work]]:
    """Start Redis and yield its lock, if the server and the library are installed."""
    if Redis().missing():
        yield {}
        return
    import redis.asyncio

    with tempfile.TemporaryDirectory() as folder, Deployment(Redis(), Path(folder) / "redis") as deployment:
        async with redis.asyncio.Redis(host="127.0.0.1", port=deployment.layout.ports[0][0]) as client:
            yield {"lock of redis-py": functools.partial(use_lock, client)}


async def turn_of_tasks(work: Work, names: list[str]) -> float:
    """Return the processor time of one operation."""

    async def repeat(own_names: list[str]) -> None:
        for name in own_names:
            await work(name)

    start = time.thread_time()
    await asyncio.gather(*(repeat(names[task::TASKS]) for task in range(TASKS)))
    return (time.thread_time() - start) / len(names)


async def in_asyncio(node: quorate.Node, rounds: int) -> Times:
    async with asyncio_client(node) as client, client.lock("fence") as held, redis_locks() as others:
        fence = "fence", held.token
        writes: dict[str, Work] = {
            "put": lambda name: client.put(name, VALUE),
            "put with `if_fence=`": lambda name: client.put(name, VALUE, if_fence=fence),
            "transaction": lambda name: client.transaction().when(op.exists(name)).then(op.put(name, VALUE)).commit(),
        }
        with_new_names: dict[str, Work] = {
            "`compare_and_set`": lambda name: client.compare_and_set(name, VALUE, 0),
            "lock": functools.partial(use_lock, client),
            "semaphore": functools.partial(use_semaphore, client),
            **others,
        }
        times: Times = {}
        for _ in range(rounds):
            for title, work in (writes | with_new_names).items():
                times.setdefault(title, []).append(await turn_of_tasks(work, KEYS if title in writes else new_names()))
        return times


def in_thread(node: quorate.Node, rounds: int, clock: Callable[[], float], *, background_release: bool) -> Times:
    times: Times = {"put": [], "lock": []}
    with node.client() as client:
        for _ in range(rounds):
            names = new_names()[:200]
            start = clock()
            for name in KEYS[: len(names)]:
                client.put(name, VALUE)
            middle = clock()
            for name in names:
                with client.lock(name, background_release=background_release):
                    pass
            times["lock"].append((clock() - middle) / len(names))
            times["put"].append((middle - start) / len(names))
    return times


def local_reads(node: quorate.Node, rounds: int) -> Times:
    rows, names = dict.fromkeys(KEYS, VALUE), KEYS * 10

    def look_up(name: str) -> bytes | None:
        return rows.get(name)

    plain, local = [], []
    with node.client() as client:
        client.put_many(rows)
        for _ in range(rounds):
            start = time.thread_time()
            for name in names:
                look_up(name)
            middle = time.thread_time()
            for name in names:
                client.get(name, consistency="local")
            local.append((time.thread_time() - middle) / len(names))
            plain.append((middle - start) / len(names))
    return {"a function that looks into a dict": plain, "local `get`": local}


def rows_of(times: Times, suffix: str = "") -> list[list[str]]:
    """Return a row for each operation, with its ratio to the first one."""
    baseline, first = next(iter(times.items()))
    rows = []
    for name, seconds in times.items():
        ratios = [own / unit for own, unit in zip(seconds, first, strict=True)]
        time_us = spread((1e6 * own for own in seconds), ".2f" if min(seconds) < 1e-6 else ".1f")
        rows.append([name + suffix, time_us, "" if name == baseline else spread(ratios, ".1f")])
    return rows


async def loop_delays(node: quorate.Node, seconds: float) -> list[float]:
    """Start a task for each lock at a fixed rate. Return how long a ready callback waits for the loop meanwhile."""
    loop = asyncio.get_running_loop()
    delays: list[float] = []
    running: set[asyncio.Task[None]] = set()
    async with asyncio_client(node) as client:
        await use_lock(client, "first")
        start, started = time.perf_counter(), 0
        while (elapsed := time.perf_counter() - start) < seconds:
            while started < elapsed * LOCKS_PER_SECOND:
                task = loop.create_task(use_lock(client, f"order/{next(_orders)}"))
                running.add(task)
                task.add_done_callback(running.discard)
                started += 1
            loop.call_soon(lambda ready_at: delays.append(time.perf_counter() - ready_at), time.perf_counter())
            await asyncio.sleep(0.001)
        await asyncio.gather(*running)
    return delays


async def memory(node: quorate.Node, names: int) -> list[list[str]]:
    """Return the process's memory, and the garbage in cycles, after each fifth of the names."""
    rows, used = [], 0
    async with asyncio_client(node) as client:
        await use_lock(client, "first")
        gc.collect()
        gc.disable()
        for fifth in range(1, 6):
            while used < names * fifth // 5:
                await turn_of_tasks(functools.partial(use_lock, client), new_names())
                used += TURN
            resident = int(Path("/proc/self/statm").read_text("ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE")
            rows.append([f"{used:,}", f"{resident / 2**20:.0f}", f"{gc.collect():,}"])
        gc.enable()
    return rows


def main() -> None:
    parts = ["processor", "elapsed", "loop", "memory"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each round of the loop's delay")
    parser.add_argument("--names", type=int, default=100_000, help="locks in the measurement of memory")
    options = parser.parse_args()
    if not Redis().missing():
        isolate_network()
    print(machine(), end="\n\n")
    if "processor" in options.only:
        with embedded_node(durability="memory") as node:
            reads = local_reads(node, options.rounds)
            threads = in_thread(node, options.rounds, time.thread_time, background_release=False)
            tasks = asyncio.run(in_asyncio(node, options.rounds))
        rows = [*rows_of(tasks), *rows_of(threads, ", in a thread"), *rows_of(reads)]
        print(table(["processor time", "µs", "over its baseline"], rows), end="\n\n")
    with tempfile.TemporaryDirectory() as folder, embedded_node(data_dir=Path(folder) / "a") as node:
        if "elapsed" in options.only:
            times = in_thread(node, options.rounds, time.perf_counter, background_release=True)
            head = ["elapsed time with a disk and `background_release`", "µs", "over its baseline"]
            print(table(head, rows_of(times)), end="\n\n")
        if "loop" in options.only:
            rounds = [asyncio.run(loop_delays(node, options.seconds)) for _ in range(options.rounds)]
            medians = spread(1e6 * statistics.median(delays) for delays in rounds)
            row = [f"{LOCKS_PER_SECOND:,}", medians, spread(1e6 * p99(delays) for delays in rounds)]
            print(table(["locks a second", "delay of the loop, p50 in µs", "p99"], [row]), end="\n\n")
    if "memory" in options.only:
        with embedded_node(durability="memory") as node:
            print(table(["names", "MiB", "objects in cycles"], asyncio.run(memory(node, options.names))))
