"""How long other requests wait while many keys expire at once: `python -m bench expiry`.

The three nodes are separate processes. Each key is a write of its own, whose ttl ends at the same moment as that of all
others. One client alternates between a put and a linearizable get, before that moment and until the last key is gone.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack

import quorate
from common.nodes import LedCluster
from common.output import machine, table
from quorate import op

PREFIX = "expiring/"
IN_FLIGHT = 1000
BASELINE_SECONDS = 1.0


def write_keys(client: quorate.Client, count: int, expires_at: float) -> None:
    for first in range(0, count, IN_FLIGHT):
        ttl = expires_at - time.monotonic()
        if ttl < 2 * BASELINE_SECONDS:
            raise SystemExit(f"only {first:,} keys were written in time; choose a longer --ttl")
        numbers = range(first, min(first + IN_FLIGHT, count))
        for future in [client.submit(op.put(f"{PREFIX}{number}", bytes(100), ttl=ttl)) for number in numbers]:
            future.result()


def probe(client: quorate.Client, is_over: Callable[[], bool]) -> list[str]:
    """Send requests one by one, and return the cells of a row. The condition is timed too: it may be a request."""
    requests: list[Callable[[], object]] = [lambda: client.put("probe", b"x"), lambda: client.get("probe"), is_over]
    waits: list[float] = []
    result: object = False
    while not result:
        for request in requests:
            sent_at = time.perf_counter()
            result = request()
            waits.append((time.perf_counter() - sent_at) * 1e3)
    return [f"{sum(waits):,.0f}", f"{len(waits):,}", f"{statistics.median(waits):.2f}", f"{max(waits):.1f}"]


def measure(client: quorate.Client, count: int, ttl: float) -> list[list[str]]:
    def are_gone() -> bool:
        return not client.range(prefix=PREFIX, limit=1)

    expires_at = time.monotonic() + ttl
    write_keys(client, count, expires_at)
    time.sleep(max(expires_at - BASELINE_SECONDS - time.monotonic(), 0.0))
    before = probe(client, lambda: are_gone() or time.monotonic() >= expires_at)
    return [["before", *before], ["while they expire", *probe(client, are_gone)]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--ttl", type=float, default=15.0, help="seconds, in which all keys must be written")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        client = LedCluster(stack, folder, embedded=False).client
        rows = [row for _ in range(options.rounds) for row in measure(client, options.keys, options.ttl)]
    print(f"{options.keys:,} keys that expire at once; {machine()}\n")
    print(table(["", "duration, ms", "other requests", "median, ms", "longest, ms"], rows))
