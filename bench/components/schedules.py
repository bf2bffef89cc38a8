"""The parts `schedules` and `pools` of `python -m bench tasks`.

schedules: one worker in this process, and one node in another. The worker's processor time is measured without
schedules, and with many that are not due. They are then spread over the day, and each run notes how late it begins.

pools: computed from the real placement of random ids, for equal tasks on workers that take one at a time.
"""

from __future__ import annotations

import asyncio
import math
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime, timezone
from typing import Final

import quorate.app as q
from common.output import table
from quorate.app.placement.plan import next_plan
from quorate.app.placement.table import Worker
from quorate.app.schedules.component import IDLE_SECONDS
from quorate.testing import ProcessCluster

DAY_SECONDS: Final = 86_400
CALLERS: Final = 64
BURST: Final = 1000
TRIALS: Final = 2000

app = q.App("schedules")
schedules = app.schedules()
delays: list[float] = []


@app.workflow
class Tick(q.Workflow[int, None]):
    async def run(self, second: int) -> None:
        await self.note(second)

    @q.step
    async def note(self, second: int) -> None:
        delays.append((time.time() - second) % DAY_SECONDS)


async def set_all(numbers: Iterable[int], due_of: Callable[[int], float]) -> None:
    """Make daily schedules. Each is first due at the whole second of ``due_of``."""
    remaining = iter(numbers)

    async def keep_setting() -> None:
        for number in remaining:
            due = int(due_of(number))
            when = q.Cron(f"{datetime.fromtimestamp(due, timezone.utc):%S %M %H} * * *")
            await schedules.set(f"tenant/{number}", when, Tick, due % DAY_SECONDS)

    await asyncio.gather(*(keep_setting() for _ in range(CALLERS)))


async def processor_share(seconds: float) -> str:
    began = time.process_time()
    await asyncio.sleep(seconds)
    return f"{(time.process_time() - began) / seconds:.2%}"


async def measure_schedules(count: int = 100_000, seconds: float = 150.0) -> None:
    """Print what schedules cost. A worker reads the next reminders of each slot about every two minutes."""
    rows = []
    with ProcessCluster(1) as cluster:
        async with app.run(cluster.url, ttl=60) as running:
            assert running.host is not None
            await schedules.get("none")
            await asyncio.sleep(2)
            rows.append(["processor time of a worker without schedules", await processor_share(seconds / 5)])
            began = time.time()
            await set_all(range(count), lambda _: began + DAY_SECONDS / 2)
            rows.append(["calls of `set` a second", f"{count / (time.time() - began):,.0f}"])
            await asyncio.sleep(2 * IDLE_SECONDS)
            rows.append([f"the same with {count:,} that are not due", await processor_share(seconds / 5)])
            rows.append(["schedules in memory then", f"{len(list(running.host.activations())):,}"])
            await set_all(range(count), lambda number: began + number * DAY_SECONDS / count)
            await asyncio.sleep(2 * IDLE_SECONDS)
            delays.clear()
            rows.append(["processor time while they are due over a day", await processor_share(seconds)])
            if delays:
                figures = f"{1e3 * statistics.median(delays):,.0f} / {1e3 * max(delays):,.0f} ms"
                rows.append([f"due time to first step, median / longest of {len(delays):,}", figures])
            burst, due = min(BURST, count), int(time.time()) + 10
            await set_all(range(count, count + burst), lambda _: due)
            await asyncio.sleep(due - 0.1 - time.time())
            delays.clear()
            while len(delays) < burst:
                await asyncio.sleep(0.05)
            rows.append([f"the same for the last of {burst:,} that are due together", f"{1e3 * max(delays):,.0f} ms"])
    rows[1:3] = rows[2], rows[1]
    print(table(["schedules", ""], rows))


async def measure_pools() -> None:
    """Print how much longer a batch of tasks takes than with a queue that all workers share."""
    rows, dice, definition = [], random.Random(1), app.definitions["Tick"]
    for workers in (2, 4, 16):
        pool = [Worker(f"w{number}", "", "node") for number in range(workers)]
        plan = next_plan(definition.name, definition.declaration.slots, None, pool)
        assert plan is not None
        for tasks in (workers, 4 * workers, 25 * workers):
            ratios, waiting = [], 0
            for _ in range(TRIALS):
                loads = Counter(plan.owner(definition.slot_of(dice.randbytes(16))) for _ in range(tasks))
                ratios.append(max(loads.values()) / math.ceil(tasks / workers))
                # These have not begun when the first worker has nothing more to do.
                least = min(loads[worker.name] for worker in pool)
                waiting += sum(max(load - least - 1, 0) for load in loads.values())
            share = waiting / tasks / TRIALS
            rows.append([str(workers), str(tasks), f"{statistics.mean(ratios):.1f}", f"{share:.0%}"])
    print(table(["workers", "tasks", "time over a shared queue", "tasks that wait beside an idle worker"], rows))
