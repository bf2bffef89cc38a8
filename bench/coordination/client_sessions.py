"""Durable puts through one session, without the public client: `python bench/client_sessions.py`.

Measures puts that asyncio tasks await, batches, an uncontended permit, and the check whether the session is held. This
process embeds the leader, and the two followers are separate processes. The floor takes turns with the cluster and
writes to the same folder. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
import timeit
from contextlib import ExitStack
from typing import Any

from common.floor import Floor
from common.nodes import LEADER, free_addresses, numbered, start_nodes
from common.output import machine
from common.workloads import median_round, quantiles
from quorate.engine._engine import ClientSession, Completions
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Result, Status

VALUE = bytes(90)


async def awaited_puts(client_session: ClientSession, tasks: int, puts_per_task: int) -> dict[str, float]:
    """Put from many tasks, each of which awaits one put at a time."""
    loop = asyncio.get_running_loop()
    with Completions() as completions:
        loop.add_reader(completions.fd, completions.settle)

        async def work(number: int) -> None:
            for _ in range(puts_per_task):
                future = loop.create_future()
                client_session.submit(commands.put(f"key-{number}", VALUE), 60.0).attach(completions, future)
                await future

        start, cpu = time.perf_counter(), time.thread_time()
        await asyncio.gather(*(work(number) for number in range(tasks)))
        seconds, cpu = time.perf_counter() - start, time.thread_time() - cpu
        loop.remove_reader(completions.fd)
    return {"rate": tasks * puts_per_task / seconds, "python_us": cpu / (tasks * puts_per_task) * 1e6}


def batched_puts(client_session: ClientSession, count: int, size: int) -> dict[str, float]:
    """Submit batches of ``size`` commands, with four batches outstanding."""
    waiting: list[Any] = []
    start, cpu = time.perf_counter(), time.thread_time()
    for first in range(0, count, size):
        batch = [commands.put(f"key-{number % 1000}", VALUE) for number in range(first, first + size)]
        waiting.append(client_session.submit_many(batch, 60.0))
        if len(waiting) == 4:
            assert all(type(result) is bytes for result in waiting.pop(0).wait())
    for pending in waiting:
        pending.wait()
    seconds, cpu = time.perf_counter() - start, time.thread_time() - cpu
    return {"rate": count / seconds, "python_us": cpu / count * 1e6}


def lock_and_release(client_session: ClientSession, count: int) -> dict[str, float]:
    """Acquire and release an uncontended permit in a loop. Each pair takes two durable commits."""
    times = []
    start = time.perf_counter()
    for number in range(1, count + 1):
        sent = time.perf_counter()
        reply = client_session.submit(
            commands.acquire("lock", session=client_session.session, acquisition=number), 60.0
        ).wait()[1]
        client_session.submit(commands.release(session=client_session.session, acquisition=number), 60.0).wait()
        times.append(time.perf_counter() - sent)
        assert Result.decode(reply).status is Status.OK
    return {"rate": count / (time.perf_counter() - start), **quantiles(times)}


def measure(node: NativeNode, floor: Floor, options: argparse.Namespace) -> dict[str, Any]:
    where = machine()
    client_session = node.client_session(600.0)
    client_session.opening.wait()
    tasks, batches, floors, locks, commits = [], [], [], [], []
    for _ in range(options.rounds):
        floors.append(floor.run(1024, 65_536))
        tasks.append(asyncio.run(awaited_puts(client_session, options.tasks, options.count // options.tasks)))
        batches.append(batched_puts(client_session, 4 * options.count, options.batch))
        commits.append(floor.run(1, 1000))
        locks.append(lock_and_release(client_session, 500))
    checks = 200_000
    return {
        "machine": where,
        "tasks": options.tasks,
        "awaited": median_round(tasks, "rate"),
        "batch": options.batch,
        "batched": median_round(batches, "rate"),
        "floor": median_round(floors, "rate"),
        "locked": median_round(locks, "rate"),
        "commit": median_round(commits, "rate"),
        "held_ns": min(timeit.repeat(client_session.held, number=checks, repeat=5)) / checks * 1e9,
    }


def render(result: dict[str, Any]) -> str:
    floor, locks, commit = result["floor"], result["locked"], result["commit"]
    rows = [
        (f"{result['tasks']} asyncio tasks, each awaits its put", result["awaited"]),
        (f"batches of {result['batch']:,}", result["batched"]),
    ]
    return "\n".join(
        [
            result["machine"],
            "",
            "| durable puts of 90 B | puts/s | of the floor at window 1,024 | Python thread, µs per put |",
            "|---|---|---|---|",
            *(
                f"| {name} | {row['rate']:,.0f} | {row['rate'] / floor['rate']:.0%} | {row['python_us']:.2f} |"
                for name, row in rows
            ),
            "",
            f"acquire and release a permit: p50 {locks['p50_us']:.0f} µs, p99 {locks['p99_us']:.0f} µs, "
            f"{locks['p50_us'] / commit['p50_us']:.2f}× the floor of one commit, p50 {commit['p50_us']} µs",
            "",
            f"`ClientSession.held()`: {result['held_ns']:.0f} ns; floor: {floor['rate']:,.0f}/s, "
            f"fdatasync p50 {floor['sync_p50_us']} µs",
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=102_400, help="puts in each round")
    parser.add_argument("--tasks", type=int, default=1024)
    parser.add_argument("--batch", type=int, default=4000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-session-", dir=options.dir or ".") as folder, ExitStack() as stack:
        floor, addresses = Floor(folder), free_addresses()
        start_nodes(stack, addresses, folder, leader=None)
        with NativeNode("a", 1, numbered(addresses), data_dir=f"{folder}/1", config=LEADER) as node:
            node.wait_ready(30.0)
            result = measure(node, floor, options)
    print(json.dumps(result) if options.json else render(result))
