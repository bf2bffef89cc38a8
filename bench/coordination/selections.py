"""Commands that measure some rows of the comparison in `peers/`, with Quorate alone."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import timeit
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from common.nodes import LedCluster
from common.processes import MAIN

LOCAL_CALLS = 100_000


def measure_rows(rows: str, description: str | None, more: Callable[[str], dict[str, float]] | None = None) -> None:
    """Parse the command line and print the rows. ``more`` gets a folder, and returns further times in nanoseconds."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="length of one measurement")
    parser.add_argument("--dir", default=".", help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as folder:
        command = [sys.executable, str(MAIN), "peers", "--peers", "quorate-embedded", "quorate"]
        command += ["--rows", *rows.split(), f"--rounds={options.rounds}", f"--turn={options.seconds}"]
        page = subprocess.check_output([*command, f"--dir={folder}", f"--out={folder}"], text=True)
        times = more(folder) if more else {}
        if options.json:
            print(json.dumps(json.loads(Path(folder, "peers.json").read_text(encoding="utf-8")) | times))
        else:
            print(page, *(f"- {name}: {time:.0f}" for name, time in times.items()), sep="\n")


def local_times(folder: str) -> dict[str, float]:
    """Time the operations of locks that need no round trip."""

    def nanoseconds(statement: str, lock: object) -> float:
        return min(timeit.repeat(statement, globals={"lock": lock}, number=LOCAL_CALLS)) / LOCAL_CALLS * 1e9

    with ExitStack() as stack:
        client = LedCluster(stack, folder, embedded=False).client
        lock = stack.enter_context(client.lock("held"))
        return {
            "held_ns": nanoseconds("lock.held", lock) - nanoseconds("pass", lock),
            "sticky_ns": nanoseconds("lock.acquire(); lock.release()", client.sticky_lock("sticky")),
        }


def locks() -> None:
    """Locks without contention and with 2, 8 and 64 contenders; reading `held`; taking a sticky lock again."""
    measure_rows("lock lock-background lock-aio contend-2 contend-8 contend-64", locks.__doc__, local_times)


def failover() -> None:
    """The time until the next lock holder, or the next write, after a holder or the leader fails."""
    measure_rows("inherited killed paused", failover.__doc__)
