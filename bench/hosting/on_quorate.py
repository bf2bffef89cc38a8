"""The tasks on Quorate, with PostgreSQL alone. This also runs in the Python of an earlier release."""

from __future__ import annotations

import asyncio
import os
import sys

import quorate.app as q
from hosting.log import URL
from hosting.tasks import FUNCTIONS, PLACES
from quorate import __version__

app = q.App("hosting")
app.queue("default", concurrency=PLACES)
TASKS = {name: app.task(function) for name, function in FUNCTIONS.items()}


def work(name: str) -> None:
    options = [f"--url={os.environ[URL]}", f"--name={name}"]
    os.execv(sys.executable, [sys.executable, "-m", "quorate", "app", "run", f"{__name__}:app", *options])


def prepare() -> tuple[str, str]:
    os.environ["QUORATE_URL"] = os.environ[URL]
    return f"Quorate {__version__}", f"`quorate app run`, and a queue with `concurrency={PLACES}`"


def enqueue(function: str, name: str, seconds: float) -> None:
    TASKS[function].enqueue(name, seconds)


def count_open() -> int:
    async def count() -> int:
        async with app.connect():
            return len([run for task in TASKS.values() async for run in app.runs(task, status="running")])

    return asyncio.run(count())
