"""The time until many slots have settled after workers have joined: `python -m bench settling`.

One worker owns all slots of an app. Then the others, which have been started and have imported Quorate, join at once.
The time ends when every slot has the owner that the final plan names.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import subprocess
import sys
import time

import quorate.app as q
from common.output import machine, table
from common.processes import MAIN
from quorate.app.placement.table import Table
from quorate.testing import ProcessCluster

SLOTS = 256
PATIENCE = 300.0


def create_app(components: int) -> q.App:
    app = q.App("settling")
    for number in range(components):

        class Part(q.Component[str]):
            @q.read
            async def show(self) -> str:
                return self.key

        app.sharded(slots=SLOTS, name=f"Part{number}")(Part)
    return app


async def serve(url: str, components: int) -> None:
    app = create_app(components)
    print(flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    async with app.run(url, ttl=PATIENCE):
        await asyncio.to_thread(sys.stdin.readline)


def is_settled(placement: Table, components: int, workers: int) -> bool:
    plans = placement.plans.items()
    if len(plans) < components or any(len(plan.names) < workers for _, plan in plans):
        return False
    claims = ((placement.claim(name, slot), plan.owner(slot)) for name, plan in plans for slot in range(SLOTS))
    return all(claim is not None and claim.worker == owner for claim, owner in claims)


async def measure(components: int, workers: int) -> float:
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(ProcessCluster(3)).url
        command = [sys.executable, str(MAIN), "settling", f"--serve={url}", f"--components={components}"]
        children = []
        for _ in range(workers):
            children.append(stack.enter_context(subprocess.Popen(command, stdin=-1, stdout=-1, bufsize=0)))
            stack.callback(children[-1].kill)
        for child in children:
            child.stdout.readline()  # type: ignore[union-attr]
        async with create_app(components).connect(url) as running:
            for joining, count in (children[:1], 1), (children[1:], workers):
                began = time.monotonic()
                for child in joining:
                    child.stdin.write(b"\n")  # type: ignore[union-attr]
                while not is_settled(running.watcher.table, components, count):
                    if time.monotonic() > began + PATIENCE:
                        raise TimeoutError(f"the slots have not settled within {PATIENCE:g} s")
                    await asyncio.sleep(0.05)
            return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--components", type=int, default=50, help="the larger number; the smaller one is a tenth")
    parser.add_argument("--workers", type=int, default=24)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(options.serve, options.components))
        return
    counts = max(options.components // 10, 1), options.components
    rounds = [[asyncio.run(measure(count, options.workers)) for count in counts] for _ in range(options.rounds)]
    few, many = map(statistics.median, zip(*rounds, strict=True))
    print(machine())
    header = [f"{options.workers} workers", *(f"{count} components of {SLOTS} slots" for count in counts), "ratio"]
    print(table(header, [["until all slots have settled, s", f"{few:.2f}", f"{many:.2f}", f"{many / few:.2f}"]]))
