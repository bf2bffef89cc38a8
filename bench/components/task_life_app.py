"""A process of `python -m bench task-life`: the worker or the sender.

It calls the function that each line of its standard input names, and prints the result.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time

import quorate.app as q
from peers.queues.common import RETENTION_SECONDS, SENDERS, run
from quorate import __version__

PATIENCE = 120.0
ARGUMENT = "x" * 200

app = q.App("life")
app.queue("default", concurrency=64)
begun_at: dict[str, float] = {}
executed = 0


async def work(text: str) -> None:
    global executed
    executed += 1
    begun_at[text] = time.time()


TASKS = {
    "erased": app.task(name="erased", retention=RETENTION_SECONDS)(work),
    "kept": app.task(name="kept")(work),
}


class Commands:
    async def version(self) -> str:
        return __version__

    async def enqueue(self, task: str, count: int) -> None:
        numbers = iter(range(count))

        async def keep_enqueuing() -> None:
            for _ in numbers:
                await TASKS[task].at(timeout=PATIENCE).aenqueue(ARGUMENT)

        await asyncio.gather(*(keep_enqueuing() for _ in range(SENDERS)))

    async def wait_for_executions(self, total: int) -> None:
        while executed < total:
            await asyncio.sleep(0.05)

    async def wait_for_ends(self, task: str) -> None:
        while [run async for run in app.runs(TASKS[task], status="running")]:
            await asyncio.sleep(0.05)

    async def enqueue_behind_burst(self, count: int) -> float:
        """Enqueue a burst, and then an urgent task and one of another group. Returns the time between them."""
        task = TASKS["kept"]
        await task.at(group="large", timeout=PATIENCE).aenqueue_many(("",) for _ in range(count))
        now = time.time()
        await asyncio.gather(
            task.at(group="large", priority=1).aenqueue("urgent"), task.at(group="small").aenqueue("tenant")
        )
        return now

    async def wait_for_beginning(self, text: str) -> float:
        while text not in begun_at:
            await asyncio.sleep(0.05)
        return begun_at[text]


async def serve(role: str, url: str) -> None:
    async with app.run(url, ttl=30) if role == "worker" else app.connect(url):
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            result = await asyncio.wait_for(getattr(Commands(), name)(*arguments), 5 * PATIENCE)
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
