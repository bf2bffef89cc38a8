"""An honest client next to a greedy one: `python -m bench greedy`.

Runs three nodes with a secret, and gives each client a grant. The honest client puts one small value at a time: first
alone, and then while another process keeps as many requests outstanding as it can. Also times the most
expensive commands without a cluster. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import quorate
from common.nodes import ServedCluster, run_quorate
from common.output import machine, table
from common.processes import MAIN, TIMEOUT, child, receive
from coordination.clients import single_puts
from quorate._system import wait_readable
from quorate.client.native import NativeBackend
from quorate.limits import KEY_BYTES_MAX
from quorate.store import Store, commands
from quorate.store.views import SessionEnd


def puts(value_bytes: int) -> list[bytes]:
    return [commands.put(f"greedy/{number}", bytes(value_bytes)) for number in range(16)]


def transaction(key_bytes: int, operations: int = 128) -> bytes:
    """Return a transaction with two full branches, whose keys differ only at the end and come in no order."""
    numbers = random.Random(1).sample(range(operations), operations)
    branch = [commands.do_put(f"greedy/{number:0{key_bytes - 7}}", b"") for number in numbers]
    return commands.transaction([], branch, branch)


LOADS: dict[str, tuple[int, Callable[[], list[bytes]], int]] = {
    "8,192 puts of 100 B at a time": (8192, lambda: puts(100), 50_000),
    "64 puts of 1 MB at a time": (64, lambda: puts(1_000_000), 200),
    "32 reads of 10,000 keys at a time": (32, list, 64),
    "64 transactions of 1 MB at a time": (64, lambda: [transaction(KEY_BYTES_MAX)], 128),
    "64 transactions of 60 kB at a time": (64, lambda: [transaction(230)], 1000),
    "1,024 transactions of 256 short keys at a time": (1024, lambda: [transaction(10)], 4096),
    "1,024 transactions of 512 short keys at a time, above the limit": (1024, lambda: [transaction(10, 256)], 2048),
}
"""The loads of the greedy client: outstanding requests, its commands (none means reads), and requests per batch."""
NO_LOAD = "nothing"


def be_greedy(load: str, url: str, secret: str) -> None:
    """Send requests until standard input ends, and print a line when the first ones are answered."""
    window, build, count = LOADS[load]
    writes = build()
    with quorate.connect(url, secret=secret, timeout=TIMEOUT) as client, ThreadPoolExecutor(window) as readers:
        backend = client._core.backend
        assert isinstance(backend, NativeBackend)
        if not writes:
            client.put_many([(f"greedy/{number}", bytes(100)) for number in range(10_000)])
        has_started = False
        while not wait_readable([sys.stdin], 0):
            if writes:
                backend.load(writes, count=count, window=window, timeout=TIMEOUT)
            else:
                list(readers.map(lambda _: len(client.range(prefix="greedy/")), range(count)))
            if not has_started:
                print(json.dumps("started"), flush=True)
                has_started = True


def time_commands() -> dict[str, float]:
    """Return the microseconds of processor time that every node spends on some commands."""

    def time_us(function: Callable[[], object]) -> float:
        start = time.thread_time()
        function()
        return (time.thread_time() - start) * 1e6

    store = Store()
    for number in range(1, 5001):  # nonces that a simple hash function maps to one value
        nonce = (number * 0x9E3779B97F4A7C15 % 2**64 + (number << 64)).to_bytes(16, "little")
        store.apply(number, 1, commands.session_open(nonce, 10_000))
    largest, end = transaction(KEY_BYTES_MAX, 256), commands.session_end(1, SessionEnd.GOODBYE)
    return {
        "decode 512 writes of the longest keys": median(time_us(lambda: commands.validate(largest)) for _ in range(21)),
        "end one of 5,000 sessions with similar nonces": time_us(lambda: store.apply(5001, 1, end)),
    }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    loads = [load for load in LOADS if options.only in load]
    results: dict[str, list[dict[str, float]]] = {load: [] for load in (NO_LOAD, *loads)}
    with tempfile.TemporaryDirectory(prefix="bench-greedy-", dir=options.dir or ".") as folder, ExitStack() as stack:
        key, grants = Path(folder) / "cluster.key", {name: f"{folder}/{name}.key" for name in ("honest", "greedy")}
        run_quorate("secret", "new", key)
        for name, grant in grants.items():
            prefix = "key-" if name == "honest" else "greedy/"
            run_quorate("secret", "grant", name, "--secret", key, "--write", prefix, "-o", grant)
        cluster = ServedCluster(stack, folder, key)
        cluster.connect().close()
        honest = stack.enter_context(quorate.connect(cluster.url, secret=grants["honest"], timeout=TIMEOUT))
        single_puts(honest, 200)
        for _ in range(options.rounds):
            results[NO_LOAD].append(single_puts(honest, options.count))
            for load in loads:
                with child([MAIN, "greedy", "--greedy", load, cluster.url, grants["greedy"]]) as greedy:
                    receive(greedy)
                    results[load].append(single_puts(honest, options.count))
    return {
        "machine": machine(options.dir or "."),
        "commands_us": time_commands(),
        "rows": {
            load: {name: median(run[name] for run in runs) for name in ("rate", "p50_us", "p99_us")}
            for load, runs in results.items()
        },
    }


def render(result: dict[str, Any]) -> str:
    alone = result["rows"][NO_LOAD]
    rows = [
        [
            load,
            *(f"{row[name]:,.0f}" for name in ("rate", "p50_us", "p99_us")),
            f"{row['p50_us'] / alone['p50_us']:.1f}",
        ]
        for load, row in result["rows"].items()
    ]
    head = [
        "load of the greedy client",
        "puts of the honest one a second",
        "p50 µs",
        "p99 µs",
        "p50 over that without load",
    ]
    costs = [[command, f"{time_us:,.0f}"] for command, time_us in result["commands_us"].items()]
    return f"{result['machine']}\n\n{table(head, rows)}\n\n{table(['command', 'µs'], costs)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="puts of the honest client in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="run only the loads whose name contains this text")
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--greedy", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.greedy:
        be_greedy(*options.greedy)
        return
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
