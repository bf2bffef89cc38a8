"""One system meets one event, with a database and processes of its own.

Short tasks arrive all the time. When each worker has run one, the long tasks begin, and then the event happens. The
scenario ends when every accepted task is done and the system has none open, or when the patience runs out.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from hosting.databases import closed_in_thread
from hosting.deployment import WORKERS, Deployment, System
from hosting.events import Event
from hosting.log import Log, note

INTERVAL_SECONDS = 0.1
SHORT_SECONDS = 0.05
LONG_TASKS = 6
PATIENCE_SECONDS = 150.0
POLL_SECONDS = 2.0
FUNCTIONS = ("on_loop", "in_thread")


class Summary(NamedTuple):
    """The facts of a scenario that are not in its log."""

    system: str
    settings: str
    database: str
    open_tasks: int | None
    restarts: int
    load: float


async def play(system: System, event: Event, log: Path, long_seconds: float, starting: asyncio.Lock) -> Summary:
    """Play a scenario. Only its start needs much processor time, so scenarios take turns for that."""
    log.write_bytes(b"")
    traffic_ends = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        async with starting:
            database = await stack.enter_async_context(system.database(event.needs_standby))
            deployment = Deployment(system, database, log, await stack.enter_async_context(closed_in_thread()))
            await deployment.start_sender()
            stack.push_async_callback(deployment.kill_sender)
            name, settings = await _start(deployment)
            traffic = asyncio.create_task(_send_short_tasks(deployment, traffic_ends))
            stack.callback(traffic.cancel)
            await _expect(deployment, _have_all_workers_begun, "some workers run no tasks")
        stack.callback(asyncio.create_task(deployment.supervise()).cancel)
        await asyncio.sleep(long_seconds / 10)
        await _begin_long_tasks(deployment, long_seconds)
        await asyncio.sleep(long_seconds / 10)

        note(log, "event")
        await event.happen(deployment)
        ended = time.monotonic()
        deadline = ended + PATIENCE_SECONDS
        if event.has_aftermath:
            await asyncio.sleep(long_seconds)
            await _wait_until(log, lambda entries: entries.select("accepted")[-1].time > ended, deadline)
        load = os.getloadavg()[0]
        traffic_ends.set()
        await traffic

        await _wait_until(log, lambda entries: not entries.lost(), deadline)
        # A task that is done but still open may yet be repeated.
        while (open_tasks := await deployment.ask_sender("count_open")) != 0 and time.monotonic() < deadline:
            await asyncio.sleep(5 * POLL_SECONDS)
        return Summary(name, settings, database.name, open_tasks, deployment.restarts, load)


async def _start(deployment: Deployment) -> list[str]:
    description: list[str] | None = await deployment.ask_sender("prepare")
    if description is None:
        raise deployment.failure("the sender cannot prepare the database")
    for _ in range(WORKERS):
        deployment.start_worker()
    return description


async def _send_short_tasks(deployment: Deployment, ends: asyncio.Event) -> None:
    """Send one task at a time, and each only once: a retry by the sender could itself repeat a task."""
    start = time.monotonic()
    for number, function in enumerate(itertools.cycle(FUNCTIONS)):
        await asyncio.sleep((start - time.monotonic()) % INTERVAL_SECONDS)
        if ends.is_set():
            return
        await deployment.ask_sender("enqueue", function, f"short-{number}", SHORT_SECONDS)


async def _begin_long_tasks(deployment: Deployment, seconds: float) -> None:
    for number, function in zip(range(LONG_TASKS), itertools.cycle(FUNCTIONS)):
        await deployment.ask_sender("enqueue", function, f"long-{number}-{function}", seconds)
    await _expect(
        deployment, lambda log: len(log.first_times("begun", "long")) == LONG_TASKS, "a long task still waits"
    )


def _have_all_workers_begun(log: Log) -> bool:
    return len({entry.process for entry in log.select("begun")}) == WORKERS


async def _expect(deployment: Deployment, condition: Callable[[Log], bool], message: str) -> None:
    if not await _wait_until(deployment.log, condition, time.monotonic() + PATIENCE_SECONDS):
        raise deployment.failure(message)


async def _wait_until(log: Path, condition: Callable[[Log], bool], deadline: float) -> bool:
    while not (is_met := condition(Log(log))) and time.monotonic() < deadline:
        await asyncio.sleep(POLL_SECONDS)
    return is_met
