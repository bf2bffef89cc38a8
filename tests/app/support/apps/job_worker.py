"""A worker that logs the runs of a job, 50 a second, to a file: ``TICKS=FILE python job_worker.py URL NAME TTL``."""

from __future__ import annotations

import asyncio
import os
import sys

import quorate.app as q

SECONDS = 0.02
app = q.App("ticks")


@app.every(SECONDS, missed="all", overlap="allow", retry=10)
async def tick(run: q.Run) -> None:
    with open(os.environ["TICKS"], "a", encoding="utf-8") as file:
        file.write(f"{run.id} {run.due.timestamp()} {run.attempt} {app.running.name}\n")


async def work(url: str, name: str, ttl: float) -> None:
    async with app.run(url, name=name, ttl=ttl):
        print("ready", flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(work(sys.argv[1], sys.argv[2], float(sys.argv[3])))
