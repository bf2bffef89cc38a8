"""An honest client next to a greedy one: `python bench/greedy.py`.

Runs three nodes with a secret, and gives each client a grant. The honest client puts one small value at a time: first
alone, and then while another process keeps as many requests outstanding as it can. Prints Markdown, or JSON with
--json.
"""

from __future__ import annotations

import argparse
import json
import select
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import quorate
from common.nodes import ServedCluster, run_quorate
from common.output import machine, table
from common.processes import BENCH, TIMEOUT, child, receive
from coordination.clients import single_puts
from quorate.client.native import NativeBackend
from quorate.store import commands

LOADS = {
    "8,192 puts of 100 B at a time": (8192, 100, 50_000),
    "64 puts of 1 MB at a time": (64, 1_000_000, 200),
    "32 reads of 10,000 keys at a time": (32, 0, 64),
}
"""The loads of the greedy client: outstanding requests, bytes of a value (0 means reads), and requests per batch."""
NO_LOAD = "nothing"


def be_greedy(load: str, url: str, secret: str) -> None:
    """Send requests until standard input ends, and print a line when the first ones are answered."""
    window, size, count = LOADS[load]
    with quorate.connect(url, secret=secret, timeout=TIMEOUT) as client, ThreadPoolExecutor(window) as readers:
        backend = client._core.backend
        assert isinstance(backend, NativeBackend)
        if not size:
            client.put_many([(f"greedy/{number}", bytes(100)) for number in range(10_000)])
        puts = [commands.put(f"greedy/{number}", bytes(size)) for number in range(16)]
        has_started = False
        while not select.select([sys.stdin], [], [], 0)[0]:
            if size:
                backend.load(puts, count=count, window=window, timeout=TIMEOUT)
            else:
                list(readers.map(lambda _: len(client.range(prefix="greedy/")), range(count)))
            if not has_started:
                print(json.dumps("started"), flush=True)
                has_started = True


def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, list[dict[str, float]]] = {load: [] for load in (NO_LOAD, *LOADS)}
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
            for load in LOADS:
                with child([BENCH / "greedy.py", "--greedy", load, cluster.url, grants["greedy"]]) as greedy:
                    receive(greedy)
                    results[load].append(single_puts(honest, options.count))
    return {
        "machine": machine(),
        "rows": {
            load: {name: median(run[name] for run in runs) for name in ("p50_us", "p99_us")}
            for load, runs in results.items()
        },
    }


def render(result: dict[str, Any]) -> str:
    alone = result["rows"][NO_LOAD]
    rows = [
        [load, f"{row['p50_us']:,.0f}", f"{row['p99_us']:,.0f}", f"{row['p50_us'] / alone['p50_us']:.1f}"]
        for load, row in result["rows"].items()
    ]
    head = ["load of the greedy client", "put of the honest one, p50 µs", "p99 µs", "p50 over that without load"]
    return f"{result['machine']}\n\n{table(head, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="puts of the honest client in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--greedy", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.greedy:
        be_greedy(*options.greedy)
        return
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
