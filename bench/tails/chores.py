"""How long a catch-up and a backup take while nobody writes: `python -m bench chores`.

Three nodes have a million keys of 100 bytes. Both chores yield to writes, which must not slow them on an idle cluster.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from common.output import machine, spread, table
from tails.scenes import leave_follower_behind
from tails.systems import GROUP, MEMBERS, Quorate

SETTLE_SECONDS = 2.0
"""For the snapshots that the writes have made due."""


def measure(python: str, groups: int, parent: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="bench-chores-", dir=parent) as folder, ExitStack() as stack:
        system = Quorate(stack, Path(folder).resolve(), python)
        for member in MEMBERS:
            system.start(member)
        for group in range(groups):
            system.fill(group)
        member = leave_follower_behind(system, groups)
        time.sleep(SETTLE_SECONDS)
        began = time.perf_counter()
        system.start(member)
        system.leader()
        catch_up = time.perf_counter() - began
        time.sleep(SETTLE_SECONDS)
        began = time.perf_counter()
        system.back_up()
        return {"a follower starts and catches up": catch_up, "a backup, and `--verify`": time.perf_counter() - began}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help=f"rounded down to a multiple of {GROUP:,}")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--before", metavar="PYTHON", help="also measure the build of Quorate in that Python")
    parser.add_argument("--dir", default=".", help="where the nodes write (default: a new folder here)")
    options = parser.parse_args()
    builds = {"Quorate": sys.executable, **({"before": options.before} if options.before else {})}
    description = machine(options.dir)
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for build, python in builds.items():
            for chore, took in measure(python, max(1, options.keys // GROUP), options.dir).items():
                seconds[chore][build].append(took)
    rows = [[chore, *(spread(own[build], ".2f") for build in builds)] for chore, own in seconds.items()]
    print(description, table(["seconds", *builds], rows), sep="\n\n")
