"""The cost that extensions add to the cheapest call of a component: `python -m bench app-extensions`.

Each variant is a process with a caller and a worker, which talk through a socket. The processes take short turns, and
the result is the median ratio of their processor times, so the machine need not be quiet.

With --before PYTHON, another installation of Quorate makes the plain call too.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import time
from fractions import Fraction
from typing import Any

import quorate.aio
import quorate.app as q
from common.processes import MAIN, child, receive, send
from common.pythons import comparable_python

VARIANTS = ("plain", "unused", "metrics", "middleware")
"""In "unused", the app declares a codec, an error and a lifespan that the call does not need."""
OUTSTANDING = 64
CALLS = 5 * OUTSTANDING
"""The calls in one turn."""

app = q.App("bench")


@app.sharded(slots=1)
class Echo(q.Component[str]):
    @q.call
    async def echo(self, data: bytes) -> bytes:
        return data


async def pass_on(call: q.CallInfo, proceed: q.Proceed) -> Any:
    return await proceed()


async def make_calls(variant: str) -> None:
    """Take a turn for each line of the input, and print the seconds of a call."""
    if variant == "unused":
        app.codec(Fraction, encode=str, decode=Fraction)
        app.error(LookupError)
        app.lifespan(lambda: (yield {"pool": object()}))
    elif variant == "metrics":
        app.enable_metrics()
    elif variant == "middleware":
        app.middleware(pass_on)

    async def call(key: str) -> None:
        for _ in range(CALLS // OUTSTANDING):
            await Echo.at(key, timeout=600.0).echo(b"x" * 100)

    async with quorate.aio.local() as client, app.run(client, ttl=600.0), app.connect(client):
        while sys.stdin.readline():
            started = time.thread_time()
            await asyncio.gather(*(call(str(number)) for number in range(OUTSTANDING)))
            print((time.thread_time() - started) / CALLS, flush=True)


def take_turn(process: Any) -> float:
    send(process, None)
    return float(receive(process))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variants", nargs="*", default=VARIANTS, help=", ".join(VARIANTS))
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--before", type=comparable_python, metavar="PYTHON")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not set(options.variants) <= set(VARIANTS):
        parser.error(f"unknown variant: expected {', '.join(VARIANTS)}")
    if options.child:
        asyncio.run(make_calls(options.variants[0]))
        return
    runs = [(variant, sys.executable, variant) for variant in options.variants]
    runs += [("before", options.before, "plain")] if options.before else []
    with contextlib.ExitStack() as stack:
        processes = [
            stack.enter_context(child([MAIN, "app-extensions", "--child", variant], python))
            for _, python, variant in runs
        ]
        rounds = [list(map(take_turn, processes)) for _ in range(options.rounds)]
    print("| variant | processor time of a call | ratio |\n|---|---:|---:|")
    for index, (name, _, _) in enumerate(runs):
        seconds = statistics.median(times[index] for times in rounds)
        ratio = statistics.median(times[index] / times[0] for times in rounds)
        print(f"| {name} | {seconds * 1e6:.1f} µs | {ratio:.3f} |")
