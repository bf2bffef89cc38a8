"""The ordinary things that happen to a deployment while its tasks run."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

from hosting.deployment import Deployment
from hosting.log import Log, note


class Event(NamedTuple):
    title: str
    happen: Callable[[Deployment], Awaitable[None]]
    needs_standby: bool = False
    has_aftermath: bool = True
    """Whether short tasks are still sent for a while after the event, and count toward the waits."""


@contextlib.asynccontextmanager
async def _database_down(deployment: Deployment) -> AsyncIterator[None]:
    note(deployment.log, "down")
    await deployment.database.stop()
    yield
    note(deployment.log, "up")


async def do_nothing(deployment: Deployment) -> None:
    pass


async def restart_database(deployment: Deployment, seconds: float) -> None:
    async with _database_down(deployment):
        await asyncio.sleep(seconds)
        await deployment.database.restart()


async def hold_gil(deployment: Deployment) -> None:
    await deployment.ask_sender("enqueue", "with_gil", "gil", 8.0)


async def promote(deployment: Deployment, seconds: float = 0) -> None:
    """Stop the primary, and promote its standby after a delay. Only a long delay outlasts Quorate's leases."""
    async with _database_down(deployment):
        await asyncio.sleep(seconds)
        await deployment.database.promote()


async def kill_worker(deployment: Deployment) -> None:
    """Kill the worker that has the most long tasks, with its children."""
    name = statistics.mode(entry.process for entry in Log(deployment.log).select("begun", "long"))
    os.killpg(deployment.workers[name].pid, signal.SIGKILL)


async def deploy_during_outage(deployment: Deployment) -> None:
    """Send SIGTERM to all workers, and start new ones. The old ones may take as long as they like to exit."""
    async with _database_down(deployment):
        await asyncio.sleep(5)
        for name in list(deployment.workers):
            deployment.workers.pop(name).terminate()
            deployment.start_worker()
        await asyncio.sleep(10)
        await deployment.database.restart()


async def stall_workers(deployment: Deployment) -> None:
    """Let each worker take a turn, because Quorate's workers have different roles, such as the upkeep of tasks."""
    for worker in list(deployment.workers.values()):
        for _ in range(4):
            os.killpg(worker.pid, signal.SIGSTOP)
            await asyncio.sleep(2)
            os.killpg(worker.pid, signal.SIGCONT)
            await asyncio.sleep(1)


EVENTS = {
    "nothing": Event("nothing", do_nothing),
    "outage": Event("the database is away for 15 s", functools.partial(restart_database, seconds=15)),
    "gil": Event("a task holds the GIL for 8 s", hold_gil),
    "promotion": Event(
        "a planned promotion that takes 10 s", functools.partial(promote, seconds=10), needs_standby=True
    ),
    "quick-promotion": Event("a planned promotion that takes about 1 s", promote, needs_standby=True),
    "kill": Event("`kill -9` of a worker", kill_worker),
    "long-outage": Event("the database is away for 5 minutes", functools.partial(restart_database, seconds=300)),
    "deployment": Event("a deployment during an outage of 15 s", deploy_during_outage),
    "stalls": Event("one worker stands still for 2 s in every 3", stall_workers, has_aftermath=False),
}
