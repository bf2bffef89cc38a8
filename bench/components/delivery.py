"""Messages and reminders beside slow, absent and failing receivers: `python -m bench delivery`.

One worker first measures how long a message and a reminder of an idle component take. Then many keys create work that
cannot move, and it measures again, with its own processor time and memory. It also shows whether a slow call makes the
heads of other keys grow, and whether expired results are swept as fast as a pipelined key creates them.

With --before PYTHON, the build of Quorate in that Python is measured too. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import logging
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import quorate.app as q
from common.output import machine, table
from common.processes import MAIN, child, receive, resident_bytes
from common.pythons import comparable_python
from quorate.app.state.store import Address
from quorate.testing import ProcessCluster

COMMAND: Final = (MAIN, "delivery")
TROUBLES: Final = {
    "slow": "messages to four keys that take 1 s",
    "absent": "messages to a component without a worker",
    "failing": "messages whose method raises",
    "reminders": "reminders that wait for a slow service",
}
PATIENCE_SECONDS: Final = 20.0
OBSERVED_SECONDS: Final = 10.0
CALLERS: Final = 64

app = q.App("delivery")
arrived = asyncio.Event()


@app.sharded(slots=16)
class Slow(q.Component[int]):
    @q.call(idempotent=True)
    async def receive(self) -> None:
        await asyncio.sleep(1)

    @q.call(idempotent=True)
    async def fail(self) -> None:
        raise ValueError("always")


@app.sharded(slots=16, where=("nowhere",))
class Absent(q.Component[int]):
    @q.call(idempotent=True)
    async def receive(self) -> None: ...


@app.sharded(slots=64, passivate=1)
class Crowd(q.Component[int]):
    @q.call(idempotent=True)
    async def cause(self, trouble: str) -> None:
        await self.state.put(1)
        if trouble == "reminders":
            await self.remind("slow", after=0)
        else:
            slow, own = Slow.at(self.key % 4), Slow.at(self.key % 1000)
            await self.send({"slow": slow.receive, "absent": Absent.at(self.key).receive, "failing": own.fail}[trouble])

    async def on_reminder(self, name: str) -> None:
        await asyncio.sleep(20)


@app.sharded(slots=1, pipeline=True)
class Unrelated(q.Component[int]):
    @q.call(idempotent=True)
    async def post(self) -> None:
        await self.send(Unrelated.at(1).receive)

    @q.call(idempotent=True)
    async def receive(self) -> None:
        arrived.set()

    @q.call(idempotent=True)
    async def plan(self) -> None:
        await self.remind("now", after=0)

    async def on_reminder(self, name: str) -> None:
        arrived.set()

    @q.call(idempotent=True, retention=0)
    async def add(self) -> None:
        await self.state.put(await self.state.get(int, default=0) + 1)


async def delay(start: Callable[[], Awaitable[None]], seconds: float) -> float | None:
    """Return the median time until some work arrives, or None if it does not."""
    samples, end = [], time.monotonic() + seconds
    while time.monotonic() < end:
        arrived.clear()
        begin = time.monotonic()
        await start()
        try:
            await asyncio.wait_for(arrived.wait(), PATIENCE_SECONDS)
        except asyncio.TimeoutError:
            return None
        samples.append(time.monotonic() - begin)
        await asyncio.sleep(0.1)
    return statistics.median(samples)


async def delays(seconds: float) -> list[float | None]:
    key = Unrelated.at(0, timeout=60)
    return [await delay(key.post, seconds / 2), await delay(key.plan, seconds / 2)]


async def measure_trouble(trouble: str, count: int) -> dict[str, Any]:
    usual, keys = await delays(4.0), iter(range(count))

    async def cause() -> None:
        for key in keys:
            await Crowd.at(key, timeout=60).cause(trouble)

    await asyncio.gather(*(cause() for _ in range(CALLERS)))
    await asyncio.sleep(3.0)  # the senders are deactivated
    memory, processor, begin = resident_bytes(os.getpid()), time.process_time(), time.monotonic()
    troubled = await delays(OBSERVED_SECONDS)
    seconds = time.monotonic() - begin
    return {
        "usual": usual, "troubled": troubled, "processor": (time.process_time() - processor) / seconds,
        "growth": (resident_bytes(os.getpid()) - memory) / seconds,
    }  # fmt: skip


async def measure_heads(running: q.Running) -> list[int]:
    """Return the size of a head after 2,000 calls, without and with a slow call of the same process."""
    sizes = []
    for key in 2, 3:
        slow = asyncio.ensure_future(asyncio.sleep(0) if key == 2 else Slow.at(0).receive())
        for _ in range(2000):
            await Unrelated.at(key).add()
            if key == 3 and slow.done():
                break
            size = len((await running.store.load(Address("Unrelated", 0, b"%d" % key)))[1])
        sizes.append(size)
        await slow
    return sizes


async def measure_sweeps(running: q.Running) -> dict[str, float]:
    """Return how many results a pipelined key creates a second, and how many seconds' worth of them are left."""
    kept: Any = sys.modules.get("quorate.app.core._core") or sys.modules["quorate.app.state.results"]  # or in 0.2
    kept.KEPT_SECONDS = 0.0
    ids, begin = itertools.count(), time.monotonic()

    async def keep_calling() -> None:
        while time.monotonic() < begin + 25.0:  # a result expires with its call's deadline
            await Unrelated.at(4, timeout=5, idempotency_key=str(next(ids))).add()

    await asyncio.gather(*(keep_calling() for _ in range(256)))
    rate, now = next(ids) / (time.monotonic() - begin), time.time()
    overdue = [entry async for entry in running.store.due(("Unrelated", 0), now) if entry.due <= now]
    return {"rate": rate, "behind": len(overdue) / rate}


async def work(url: str, case: str, count: int) -> None:
    logging.basicConfig(filename=os.devnull)  # tracebacks are still formatted
    async with app.run(url, stop_seconds=0, ttl=60) as running:
        await Unrelated.at(0, timeout=60).add()
        if case == "heads":
            result: object = await measure_heads(running)
        else:
            result = await (measure_sweeps(running) if case == "sweeps" else measure_trouble(case, count))
        print(json.dumps(result), flush=True)
        await asyncio.to_thread(sys.stdin.read)


def run(python: str, case: str, count: int) -> Any:
    with (
        ProcessCluster() as cluster,
        child([*COMMAND, "--worker", cluster.url, "--only", case, "--counts", count], python) as worker,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(worker.kill)
        return receive(worker)


def report(rows: list[dict[str, Any]]) -> str:
    def shown(usual: float, troubled: float | None) -> str:
        if troubled is None:
            return f"over {PATIENCE_SECONDS:g} s"
        return f"{troubled * 1000:.1f} ms ({troubled / usual:.1f} times)"

    lines, notes = [], []
    for row in rows:
        case, result = row["case"], row["result"]
        if case == "heads":
            notes.append(f"{row['build']}: a head has {result[0]:,} bytes, and {result[1]:,} beside a slow call")
        elif case == "sweeps":
            notes.append(f"{row['build']}: {result['rate']:,.0f} results/s, swept {result['behind']:.1f} s late")
        else:
            lines.append([
                f"{row['count']:,} {TROUBLES[case]}", row["build"], *map(shown, result["usual"], result["troubled"]),
                f"{result['processor']:.0%}", f"{result['growth'] / 1024:,.0f} KiB/s",
            ])  # fmt: skip
    head = ["beside", "build", "another message", "another reminder", "processor", "memory growth"]
    return "\n\n".join([table(head, lines), *notes])


def main() -> None:
    cases = [*TROUBLES, "heads", "sweeps"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=cases, default=cases, help="measure only these cases")
    parser.add_argument("--counts", nargs="+", type=int, default=[4000, 100_000], help="how many keys create work")
    parser.add_argument(
        "--before", type=comparable_python, metavar="PYTHON", help="also measure the build in this Python"
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        asyncio.run(work(options.worker, options.only[0], options.counts[0]))
        return
    builds = {"now": sys.executable} | ({"before": options.before} if options.before else {})
    rows = []
    for case in options.only:
        for count, (build, python) in itertools.product(options.counts if case in TROUBLES else [0], builds.items()):
            rows.append({"case": case, "count": count, "build": build, "result": run(python, case, count)})
            print(rows[-1], file=sys.stderr)
    print(json.dumps({"machine": machine(), "rows": rows}) if options.json else f"{machine()}\n\n{report(rows)}")
