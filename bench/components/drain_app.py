"""The app of `python -m bench drain`, and the process that sends its work. It also runs on Quorate 0.9.

The sender calls the function that each line of its standard input names, and prints the result.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
import uuid
from pathlib import Path

import quorate.app as q
from peers.queues.common import COUNTER, RETENTION_SECONDS, note, run
from quorate import __version__

PATIENCE = 120.0
WORKERS = 2
CALLERS = 64
STEPS = 3

app = q.App("drain")
default = app.queue("default", concurrency=8)
task = app.task(retention=RETENTION_SECONDS)(note)


class Counting(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        total = 0
        for _ in range(steps):
            total = await self.add(total)
        return total

    @q.step
    async def add(self, total: int) -> int:
        return total + 1


@app.workflow(slots=16, retention=RETENTION_SECONDS)
class Free(Counting):
    pass


@app.workflow(slots=16, retention=RETENTION_SECONDS, limit=app.limit("wide", concurrency=1_000_000))
class Limited(Counting):
    pass


def count_executed() -> int:
    return Path(os.environ[COUNTER]).stat().st_size


class Commands:
    async def version(self) -> str:
        return __version__

    async def wait_for_workers(self) -> None:
        def is_shared(component: str) -> bool:
            claims = app.running.watcher.table.claims.get(component, {})
            return len({claim.worker for claim in claims.values()}) == WORKERS

        while not all(map(is_shared, ("Free", "Limited"))):
            await asyncio.sleep(0.05)

    async def enqueued(self, count: int) -> float:
        """Enqueue tasks, and return the seconds until their ends are stored."""
        began, total = time.monotonic(), count_executed() + count
        await task.at(timeout=PATIENCE).aenqueue_many([(500,)] * count)
        await self._wait_for_ends(total)
        return time.monotonic() - began

    async def paused(self, count: int) -> float:
        """Enqueue tasks in a pause until all are runs, and return the seconds from its end until theirs are stored."""
        total = count_executed() + count
        await default.pause()
        await asyncio.sleep(1)  # a worker sees a pause within a second
        await task.at(timeout=PATIENCE).aenqueue_many([(500,)] * count)
        while (await default.status()).waiting < count:
            await asyncio.sleep(0.5)
        began = time.monotonic()
        await default.resume()
        await self._wait_for_ends(total)
        return time.monotonic() - began

    async def _wait_for_ends(self, total: int) -> None:
        while count_executed() < total or [run async for run in app.runs(task, status="running", limit=1)]:
            await asyncio.sleep(0.01)
        assert count_executed() == total, "a task has run twice"

    async def free(self, count: int) -> float:
        return await self._execute(Free, count)

    async def limited(self, count: int) -> float:
        return await self._execute(Limited, count)

    async def _execute(self, workflow: type[Counting], count: int) -> float:
        async def keep_executing() -> None:
            for _ in numbers:
                assert await workflow.at(uuid.uuid4().hex, timeout=PATIENCE).execute(STEPS) == STEPS

        began, numbers = time.monotonic(), iter(range(count))
        await asyncio.gather(*(keep_executing() for _ in range(CALLERS)))
        return time.monotonic() - began

    async def wait_for_erasure(self) -> None:
        for program in (task, Free, Limited):
            while [run async for run in app.runs(program, status="completed", limit=1)]:
                await asyncio.sleep(0.25)


async def serve(url: str) -> None:
    async with app.connect(url):
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(json.dumps(await asyncio.wait_for(getattr(Commands(), name)(*arguments), PATIENCE)), flush=True)


if __name__ == "__main__":
    run(serve(sys.argv[1]))
