"""The part `schedules` of `python -m bench tasks`.

One worker in this process, and one node in another. The worker's processor time is measured without
schedules, and with many that are not due. They are then spread over the day, and each run notes how late it begins.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Final

import quorate.app as q
from common.output import table
from quorate.app.schedules.component import IDLE_SECONDS
from quorate.testing import ProcessCluster

DAY_SECONDS: Final = 86_400
CALLERS: Final = 64
BURST: Final = 1000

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
            when = q.Cron(f"{datetime.fromtimestamp(due, UTC):%S %M %H} * * *")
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
