"""Puts during backups of a running cluster: `python -m bench backup`.

Runs three nodes with a secret and a million keys. One client puts one small value at a time: first alone, and then
while `quorate snapshot save` transfers its file. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from common.nodes import ServedCluster, run_quorate
from common.output import machine, table
from quorate import Client

BATCH = 10_000


def puts(client: Client, is_done: Callable[[], bool]) -> list[float]:
    """Return the microseconds of each put."""
    times: list[float] = []
    while not times or not is_done():
        started = time.perf_counter()
        client.put(f"key/{len(times) * 7919 % 1_000_000:07}", bytes(100))
        times.append((time.perf_counter() - started) * 1e6)
    return times


def one_round(client: Client, url: str, key: Path, file: Path) -> tuple[list[float], list[float]]:
    """Return the times of puts alone, and from the first byte of a backup until its file has its name."""
    deadline = time.monotonic() + 1.0
    alone = puts(client, lambda: time.monotonic() > deadline)
    file.unlink(missing_ok=True)
    command = [sys.executable, "-m", "quorate", "snapshot", "save", "--url", f"{url}?secret={key}", str(file)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as backup:
        puts(client, lambda: any(file.parent.glob(".*.part")) or backup.poll() is not None)
        during = puts(client, lambda: file.exists() or backup.poll() is not None)
    if backup.returncode:
        raise SystemExit("the backup failed")
    return alone, during


def measure(options: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="bench-backup-", dir=options.dir) as folder, ExitStack() as stack:
        key, file = Path(folder, "cluster.key"), Path(folder, "backup")
        run_quorate("secret", "new", key)
        cluster = ServedCluster(stack, folder, key)
        client = stack.enter_context(cluster.connect())
        for start in range(0, options.keys, BATCH):
            numbers = range(start, min(start + BATCH, options.keys))
            client.put_many((f"key/{number:07}", bytes(100)) for number in numbers)
        term = client.status()["term"]
        rounds = [one_round(client, cluster.url, key, file) for _ in range(options.rounds)]
        rows = {}
        for name, runs in zip(("alone", "during a backup"), zip(*rounds, strict=True), strict=True):
            times = sorted(put for run in runs for put in run)
            rows[name] = {"p50_us": median(times), "p99_us": times[len(times) * 99 // 100]}
        return {
            "machine": machine(options.dir),
            "bytes": file.stat().st_size,
            "seconds": median(sum(during) / 1e6 for _, during in rounds),
            "elections": client.status()["term"] - term,
            "rows": rows,
        }


def render(result: dict[str, Any]) -> str:
    alone = result["rows"]["alone"]["p50_us"]
    rows = [
        [name, f"{row['p50_us']:,.0f}", f"{row['p99_us']:,.0f}", f"{row['p50_us'] / alone:.2f}"]
        for name, row in result["rows"].items()
    ]
    summary = f"{result['bytes'] / 2**20:.0f} MiB in {result['seconds']:.1f} s; {result['elections']} elections"
    return f"{result['machine']}\n\n{table(['put', 'p50 µs', 'p99 µs', 'p50 over alone'], rows)}\n\n{summary}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--dir", default=".", help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
