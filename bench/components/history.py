"""Tasks with `min_retention` in a store that holds a twentieth of them: is the last tenth as fast as the second?

One node keeps its log in memory. Two workers and the callers share a process, and the callers never pause.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import time
from collections.abc import Iterator

import quorate
import quorate.app as q
from common.output import machine, table
from quorate.app.stores.reserve import read_usage

CALLERS = 32
FAILS_EVERY = 1000
TASK_SIZES = {"keys": 3, "store_bytes": 900, "client_bytes": 900}
"""At least this much of each limit is taken by a completed task."""

app = q.App("history")
app.queue("default", min_retention=0, retry=q.Retry(attempts=1), slots=8)


@app.task
async def render(order: int, text: str) -> None:
    if not order % FAILS_EVERY:
        raise ValueError("no such order")


async def call(orders: Iterator[int]) -> int:
    """Execute tasks, and return how many were refused."""
    refused = 0
    for order in orders:
        try:
            await render.at(timeout=60).execute(order, "x" * 200)
        except q.StepFailed:  # noqa: PERF203
            pass
        except quorate.CallFailed:
            refused += 1
    return refused


async def measure(url: str, limit: str, capacity: int) -> list[str]:
    async with quorate.aio.connect(url, timeout=60) as client, app.run(client, name="a"), app.run(client, name="b"):
        await client.set_limits(**{limit: capacity * TASK_SIZES[limit]})
        tenth, rates, costs, shares, refused = 2 * capacity, [], [], [], 0
        for start in range(0, 10 * tenth, tenth):
            orders, began, used = iter(range(start, start + tenth)), time.perf_counter(), time.process_time()
            calling = asyncio.gather(*(call(orders) for _ in range(CALLERS)))
            while not calling.done():
                shares += [usage.used / usage.most for usage in (await read_usage(client)).values()]
                await asyncio.wait([calling], timeout=0.05)
            refused += sum(calling.result())
            rates.append(tenth / (time.perf_counter() - began))
            costs.append(time.process_time() - used)
        failed = len([run async for run in app.runs(render, status="failed")])
    return [
        f"`{limit}`", f"{rates[1]:,.0f}", f"{rates[-1]:,.0f}", f"{costs[-1] / costs[1]:.2f}", f"{max(shares):.0%}",
        str(refused), f"{failed} of {len(range(0, 10 * tenth, FAILS_EVERY))}",
    ]  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--capacity", type=int, default=2500, help="the completed tasks that the store can hold")
    capacity, rows = parser.parse_args().capacity, []
    logging.getLogger("quorate.app").setLevel(logging.CRITICAL)
    print(machine(), end="\n\n")
    for limit in TASK_SIZES:
        with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
            rows.append(asyncio.run(measure(f"quorate://{node.address}?label=workers%40bench", limit, capacity)))
    columns = ["limit", "tasks a second, second tenth", "last tenth", "processor time, last over second", "fullest"]
    print(table([*columns, "refused", "failed runs kept"], rows))
