"""Where the time of one put goes, and what causes the slowest locks: `python -m bench put`.

A client sends one put at a time to three nodes. The kernel's accounting (/proc/PID/task/TID/schedstat) says how long
each thread ran, how long it waited for a core, and how often it was scheduled.

Then the client takes and releases a lock, while another process does nothing but sleep. If that process oversleeps,
the whole machine has paused, as a virtual machine does when its host limits its processor time.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import quorate
from common.floor import Floor, describe_floor
from common.nodes import LEADER, free_addresses, start_nodes, url_of
from common.output import machine, table
from common.processes import TIMEOUT

SLEEPER = """
import sys, time
end = time.monotonic() + float(sys.argv[1])
while (start := time.monotonic()) < end:
    time.sleep(0.002)
    if time.monotonic() - start > 0.006:
        print(start, time.monotonic())
"""

Span = tuple[float, float]
"""A start and an end, by `time.monotonic`."""


def repeat(operation: Callable[[], object], seconds: float) -> list[Span]:
    spans = []
    end = time.monotonic() + seconds
    while (start := time.monotonic()) < end:
        operation()
        spans.append((start, time.monotonic()))
    return spans


def percentile_us(spans: list[Span], percent: int) -> float:
    return statistics.quantiles((end - start for start, end in spans), n=100)[percent - 1] * 1e6


def thread_counters(processes: dict[str, list[int]]) -> dict[str, list[int]]:
    """Return the nanoseconds of running, those of waiting for a core, and the turns, for each kind of thread."""
    totals: dict[str, list[int]] = defaultdict(lambda: [0, 0, 0])
    for role, pids in processes.items():
        for task in (task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir()):
            is_native_loop = (task / "comm").read_text().startswith("quorate-")
            name = f"{role}: {'native loop' if is_native_loop else 'Python' if role == 'client' else 'log writer'}"
            for column, value in enumerate((task / "schedstat").read_text().split()):
                totals[name][column] += int(value)
    return totals


def show_put(client: quorate.Client, processes: dict[str, list[int]], seconds: float) -> None:
    value = bytes(100)
    before = thread_counters(processes)
    spans = repeat(lambda: client.put("key", value), seconds)
    rows = []
    for name, after in thread_counters(processes).items():
        ran, waited, turns = ((new - old) / len(spans) for new, old in zip(after, before[name], strict=True))
        rows.append([name, f"{ran / 1000:.0f}", f"{waited / 1000:.0f}", f"{turns:.1f}"])
    print(table(["thread", "runs, µs", "waits for a core, µs", "turns on a core"], rows))
    print(f"\nA put takes {percentile_us(spans, 50):.0f} µs (median of {len(spans):,}).")


def show_locks(client: quorate.Client, seconds: float) -> None:
    lock = client.lock("lock")

    def take_and_release() -> None:
        with lock:
            pass

    take_and_release()
    with subprocess.Popen([sys.executable, "-c", SLEEPER, str(seconds)], stdout=subprocess.PIPE, text=True) as sleeper:
        spans = repeat(take_and_release, seconds)
        lines = sleeper.communicate()[0].splitlines()
    pauses = [(float(start), float(end)) for start, end in map(str.split, lines)]
    undisturbed = [span for span in spans if not any(start < span[1] and span[0] < end for start, end in pauses)]
    for title, chosen in ("All locks", spans), (f"Outside of {len(pauses)} pauses of the machine", undisturbed):
        p50, p99 = percentile_us(chosen, 50), percentile_us(chosen, 99)
        print(f"{title}: p50 {p50:.0f} µs, p99 {p99:.0f} µs, {p99 / p50:.1f} times p50 ({len(chosen):,} locks).")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="length of each of the two measurements")
    parser.add_argument("--dir", help="directory on the disk to measure")
    options = parser.parse_args()
    print(f"{machine(options.dir)}\n")
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir))
        addresses = free_addresses()
        leader, *followers = (process.pid for process in start_nodes(stack, addresses, folder, leader=LEADER))
        client = stack.enter_context(quorate.connect(url_of(addresses), timeout=TIMEOUT))
        client.wait_ready(TIMEOUT)
        repeat(lambda: client.put("key", b""), options.seconds / 2)  # meanwhile the nodes prepare their log files
        show_put(client, {"client": [os.getpid()], "leader": [leader], "two followers": followers}, options.seconds)
        show_locks(client, options.seconds)
        print(describe_floor(Floor(folder).run(1, 2000)))
