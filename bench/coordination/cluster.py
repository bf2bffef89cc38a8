"""Durable puts and linearizable reads of three nodes, next to the floor: `python -m bench cluster`.

By default, this process embeds the leader, and the followers are separate processes. With --remote, it is a client over
sockets. The rows "without Python" come from a native load generator (client/load.pxi), outside of a session.

The nodes and the floor take turns and write to the same folder, so their ratio shows the cost of the library rather
than the speed of the disk. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from common.floor import Floor, describe_floor
from common.nodes import LEADER, free_addresses, numbered, start_nodes
from common.output import machine
from common.workloads import median_round, quantiles, time_calls
from quorate.client._client import NativeClient, load
from quorate.engine import messages
from quorate.node.node import NativeNode
from quorate.store import commands

Propose = Callable[..., Any]


def puts(propose: Propose, window: int, count: int, size: int) -> dict[str, float]:
    """Keep ``window`` puts outstanding from one thread, and time each from its call to its result."""
    value = bytes(size)
    waiting: deque[tuple[float, Any]] = deque()
    times = []
    start = time.perf_counter()
    for number in range(count):
        if len(waiting) == window:
            sent, pending = waiting.popleft()
            pending.wait()
            times.append(time.perf_counter() - sent)
        waiting.append((time.perf_counter(), propose(commands.put(f"key-{number % 1000}", value), timeout=30.0)))
    for sent, pending in waiting:
        pending.wait()
        times.append(time.perf_counter() - sent)
    return {"rate": count / (time.perf_counter() - start), **quantiles(times)}


def measure(
    engine: Any, propose: Propose, read: Callable[[], Any], floor: Floor, options: argparse.Namespace
) -> dict[str, Any]:
    where = machine(options.dir or ".")
    puts(propose, 64, 2000, 90)
    encoded = [commands.put(f"key-{number}", bytes(90)) for number in range(1000)]
    rows = []
    for window in options.window:
        count = options.count * min(window, 64)
        from_python, native, floors = [], [], []
        for _ in range(options.rounds):
            floors.append(floor.run(window, count))
            from_python.append(puts(propose, window, count, 90))
            native.append(load(engine, encoded, count=count, window=window, timeout=30.0))
        rows.append(
            {
                "window": window,
                "put": median_round(from_python, "p50_us"),
                "native": median_round(native, "rate"),
                "native_floor": median_round(floors, "rate"),
                "floor": median_round(floors, "p50_us"),
            }
        )
    return {
        "machine": where,
        "puts": rows,
        "linearizable_read": quantiles(time_calls(lambda _: read(), options.count)),
    }


def render(result: dict[str, Any]) -> str:
    lines = [
        result["machine"],
        "",
        "| outstanding puts | put p50 / p99, µs | floor p50 / p99, µs | ratio of p50 | puts/s | floor/s |",
        "|---|---|---|---|---|---|",
    ]
    for row in result["puts"]:
        put, floor = row["put"], row["floor"]
        lines.append(
            f"| {row['window']} | {put['p50_us']:.0f} / {put['p99_us']:.0f} | {floor['p50_us']} / {floor['p99_us']} "
            f"| {put['p50_us'] / floor['p50_us']:.2f} | {put['rate']:,.0f} | {floor['rate']:,.0f} |"
        )
    lines += [
        "",
        "| without Python, outstanding | put p50 / p99, µs | puts/s | floor/s | share of the floor | failed |",
        "|---|---|---|---|---|---|",
    ]
    for row in result["puts"]:
        native, floor = row["native"], row["native_floor"]
        failed = sum(native["failed"].values())
        lines.append(
            f"| {row['window']} | {native['p50_us']:.0f} / {native['p99_us']:.0f} | {native['rate']:,.0f} "
            f"| {floor['rate']:,.0f} | {native['rate'] / floor['rate']:.0%} | {failed} of {native['asked']} |"
        )
    read = result["linearizable_read"]
    lines += [
        "",
        f"linearizable read: p50 {read['p50_us']:.0f} µs, p99 {read['p99_us']:.0f} µs; "
        + describe_floor(result["puts"][0]["floor"]),
    ]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="single puts in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--window", type=int, nargs="+", default=[1, 64, 1024])
    parser.add_argument("--dir", default=None, help="where the nodes and the floor write (default: a new folder here)")
    parser.add_argument("--remote", action="store_true", help="measure a client over sockets")
    parser.add_argument("--session", action="store_true", help="put through a session, exactly once and in order")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-cluster-", dir=options.dir or ".") as folder, ExitStack() as stack:
        floor, addresses = Floor(folder), free_addresses()
        start_nodes(stack, addresses, folder, leader=LEADER if options.remote else None)
        engine: Any = (
            NativeClient(list(addresses.values()))
            if options.remote
            else NativeNode("a", 1, numbered(addresses), data_dir=f"{folder}/1", config=LEADER)
        )
        with engine:
            if options.remote:
                engine.wait_connected(30.0)
            else:
                engine.wait_ready(timeout=30.0)
            propose = engine.propose
            if options.session:
                client_session = engine.client_session(10.0)
                client_session.opening.wait(30.0)
                propose = client_session.submit
            query = messages.key_query(b"key-1")

            def read() -> None:
                if options.remote:
                    engine.ask(messages.Kind.QUERY, query, 5.0).wait()
                else:
                    engine.barrier()
                    engine.reader.get("key-1")

            result = measure(engine, propose, read, floor, options)
            status = engine.status()
            if status.get("leader_changes", status["connections"].get("leader_changes")) != 1:
                print("warning: the leader changed during the run, so the machine is too busy", file=sys.stderr)
    print(json.dumps(result, indent=1) if options.json else render(result))
