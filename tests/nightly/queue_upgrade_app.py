"""The app of the script `queue_upgrade`, for both releases. As a program, it fills the backlog."""

import asyncio
import os
import time
from pathlib import Path

from attempts import recorded

import quorate.app as q

COUNTS = {"plain": 120, "bounded": 70, "limited": 70, "delayed": 30, "retrying": 30}
SLOW_SECONDS = 3
DELAY_SECONDS = 120

app = q.App("backlog")
provider = app.limit("provider", concurrency=6)
"""Two workers have too few threads for these permits. Otherwise they could leave nothing to a third one."""


def has_outage():
    """Return whether tasks are slow or fail, so that the backlog outlasts the upgrade."""
    return Path(os.environ["OUTAGE"]).exists()


async def work(id):
    with recorded(id) as token:
        await asyncio.sleep(SLOW_SECONDS if has_outage() else 0.2)
        return token


def work_in_thread(id):
    with recorded(id) as token:
        time.sleep(SLOW_SECONDS if has_outage() else 0.2)
        return token


@app.task
def plain(id: str) -> str:
    return work_in_thread(id)


@app.task(concurrency=1)
async def bounded(id: str) -> str:
    return await work(id)


@app.task(limit=provider)
def limited(id: str) -> str:
    return work_in_thread(id)


@app.task(concurrency=1)
async def delayed(id: str) -> str:
    return await work(id)


@app.task(concurrency=1, retry=q.Retry(attempts=None, pause=8, pause_max=8))
async def retrying(id: str) -> str:
    if has_outage():
        with recorded(id):
            raise ConnectionError("the provider is down")
    return await work(id)


TASKS = {"plain": plain, "bounded": bounded, "limited": limited, "delayed": delayed, "retrying": retrying}
IDS = {name: [f"{name}-{number}" for number in range(count)] for name, count in COUNTS.items()}


async def fill():
    for name, task in TASKS.items():
        after = DELAY_SECONDS if task is delayed else None
        await asyncio.gather(*(task.at(id, after=after, timeout=60).start(id) for id in IDS[name]))


async def main():
    async with app.connect(os.environ["QUORATE_URL"]):
        await fill()


if __name__ == "__main__":
    asyncio.run(main())
