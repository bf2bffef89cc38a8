"""What extensions add to the cheapest call of a component: `python bench/app_extensions.py`.

Counts the instructions of the caller and the worker together with Valgrind, so the machine need not be quiet. The
calls go through a socket, and the kernel's share is not counted. A short run is subtracted from a long one, which
removes the start. With --before PYTHON, another installation of Quorate makes the plain call too.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shutil
import subprocess
import sys
from fractions import Fraction
from typing import Any

import quorate.aio
import quorate.app as q

VARIANTS = ("plain", "unused", "metrics", "middleware")
"""In "unused", the app declares a codec, an error and a lifespan that the call does not need."""
OUTSTANDING = 64

app = q.App("bench")


@app.sharded(slots=1)
class Echo(q.Component[str]):
    @q.call
    async def echo(self, data: bytes) -> bytes:
        return data


async def pass_on(call: q.CallInfo, proceed: q.Proceed) -> Any:
    return await proceed()


async def make_calls(variant: str, rounds: int) -> None:
    if variant == "unused":
        app.codec(Fraction, encode=str, decode=Fraction)
        app.error(LookupError)
        app.lifespan(lambda: (yield {"pool": object()}))
    elif variant == "metrics":
        app.enable_metrics()
    elif variant == "middleware":
        app.middleware(pass_on)

    async def call(key: str) -> None:
        for _ in range(rounds):
            await Echo.at(key, timeout=600.0).echo(b"x" * 100)

    async with quorate.aio.local() as client, app.run(client, ttl=600.0), app.connect(client):
        await asyncio.gather(*(call(str(number)) for number in range(OUTSTANDING)))


def count_instructions(python: str, variant: str, rounds: int) -> int:
    valgrind = [
        "valgrind",
        "--tool=cachegrind",
        "--cache-sim=no",
        "--cachegrind-out-file=/dev/null",
        "--fair-sched=yes",
    ]
    command = [*valgrind, python, __file__, "--child", f"--rounds={rounds}", variant]
    report = subprocess.run(command, env={**os.environ, "PYTHONHASHSEED": "0"}, capture_output=True, text=True)
    match = re.search(r"I\s+refs:\s+([\d,]+)", report.stderr)
    if report.returncode or match is None:
        sys.exit(report.stderr)
    return int(match[1].replace(",", ""))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variants", nargs="*", default=VARIANTS, help=", ".join(VARIANTS))
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--before", metavar="PYTHON")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not set(options.variants) <= set(VARIANTS):
        parser.error(f"unknown variant: expected {', '.join(VARIANTS)}")
    if options.child:
        asyncio.run(make_calls(options.variants[0], options.rounds))
        return
    if shutil.which("valgrind") is None:
        sys.exit("this benchmark needs valgrind")
    runs = [(variant, sys.executable, variant) for variant in options.variants]
    runs += [("before", options.before, "plain")] if options.before else []
    print("| variant | instructions per call | ratio |\n|---|---:|---:|")
    costs = []
    for name, python, variant in runs:
        subprocess.run([python, __file__, "--child", "--rounds=1", variant], check=True)  # writes the bytecode
        short, long = (count_instructions(python, variant, rounds) for rounds in (1, 1 + options.rounds))
        costs.append((long - short) / options.rounds / OUTSTANDING)
        print(f"| {name} | {costs[-1]:,.0f} | {costs[-1] / costs[0]:.3f} |", flush=True)


if __name__ == "__main__":
    main()
