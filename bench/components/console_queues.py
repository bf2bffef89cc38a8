"""`python -m bench console --waiting N`: the figures of queues with a hundred waiting tasks, and with N.

Both apps have 120 tasks in four paused queues, one worker and one console. They are asked in turns.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import httpx

import quorate.aio
import quorate.app as q
from common.processes import BENCH, processor_seconds
from quorate.app.admin.connection import Admin, open_admin
from quorate.app.admin.queues import read_queues
from quorate.app.delivery import receipts
from quorate.cli.processes.console import console_process
from quorate.testing import PostgresServer, ProcessCluster

TASKS: Final = 120
FEW: Final = 100
ROUNDS: Final = 30
WATCH_SECONDS: Final = 30
QUIET_SHARE: Final = 0.03
REFRESH_SECONDS: Final = 1.0
"""How often an open page asks the console."""

# Each enqueued task leaves a receipt, which the worker deletes five minutes later. Do not measure that.
receipts.RELEASE_SECONDS = 5.0

app = q.App("b")
queues = [app.queue(f"queue_{number}") for number in range(4)]


async def work(order: int) -> None:
    pass


tasks = [app.task(name=f"task_{number}", queue=queues[number % len(queues)])(work) for number in range(TASKS)]


class Site(NamedTuple):
    admin: Admin
    http: httpx.AsyncClient
    worker: int
    """The id of the worker's process."""


async def start(stack: contextlib.AsyncExitStack, service: str, waiting: int) -> Site:
    """Start a service, a worker and a console, and let so many tasks wait."""
    if service == "nodes":
        url = stack.enter_context(ProcessCluster(1, durability="memory")).url
    else:
        url = stack.enter_context(PostgresServer({"fsync": "off"})).store_url()
    client = await stack.enter_async_context(quorate.aio.connect(url, timeout=60))
    if service == "nodes":
        await client.set_limits(keys=10_000_000, store_bytes=8 << 30)
    async with app.connect(client):
        for queue in queues:
            await queue.pause()
        for number, task in enumerate(tasks):
            await task.aenqueue_many((order,) for order in range(number, waiting, TASKS))
    command = [sys.executable, "-m", "quorate", "app", "run", "components.console_queues:app", f"--url={url}"]
    worker = stack.enter_context(subprocess.Popen([*command, "--log-level=warning"], cwd=BENCH))
    stack.callback(worker.kill)
    admin = await stack.enter_async_context(open_admin(client, app.name))
    while not admin.table.workers or await _count_stages(admin) != (0, waiting):
        if worker.poll() is not None:
            raise RuntimeError("the worker has exited: see its error above")
        await asyncio.sleep(2)
    while True:
        used = processor_seconds(worker.pid)
        await asyncio.sleep(receipts.RELEASE_SECONDS)
        if processor_seconds(worker.pid) - used < QUIET_SHARE * receipts.RELEASE_SECONDS:
            break
    link = stack.enter_context(console_process(url))
    http = httpx.AsyncClient(base_url=link.partition("?")[0], trust_env=False, timeout=60)
    await (await stack.enter_async_context(http)).get(link)
    return Site(admin, http, worker.pid)


async def _count_stages(admin: Admin) -> tuple[int, int]:
    counted = (await read_queues(admin))["queues"]
    return sum(queue["incoming"] for queue in counted), sum(queue["waiting"] for queue in counted)


async def _open_page(site: Site) -> None:
    (await site.http.get("/app")).raise_for_status()


async def _median_ms(sites: list[Site], ask: Callable[[Site], Awaitable[object]]) -> list[float]:
    times: list[list[float]] = [[] for _ in sites]
    for _ in range(ROUNDS):
        for site, own in zip(sites, times, strict=True):
            began = time.perf_counter()
            await ask(site)
            own.append(1000 * (time.perf_counter() - began))
        await asyncio.sleep(0.2)
    return [statistics.median(own) for own in times]


async def _percent_of_a_core(sites: list[Site], ask: Callable[[Site], Awaitable[object]]) -> list[float]:
    before, began = [processor_seconds(site.worker) for site in sites], time.monotonic()
    while time.monotonic() < began + WATCH_SECONDS:
        await asyncio.gather(asyncio.sleep(REFRESH_SECONDS), *map(ask, sites))
    seconds = time.monotonic() - began
    return [100 * (processor_seconds(site.worker) - used) / seconds for site, used in zip(sites, before, strict=True)]


async def measure(service: str, waiting: int) -> None:
    async with contextlib.AsyncExitStack() as stack:
        sites = [await start(stack, service, count) for count in (FEW, waiting)]
        print(f"{f'on {service}, with waiting tasks:':50}{FEW:10,}{waiting:10,}  ratio")
        for row, method, ask in (
            ("the figures of all queues, median ms", _median_ms, lambda site: read_queues(site.admin)),
            ("the app's first page, median ms", _median_ms, _open_page),
            ("the worker while that is open, % of a core", _percent_of_a_core, _open_page),
            ("the worker while only queues are read", _percent_of_a_core, lambda site: read_queues(site.admin)),
            ("the worker alone", _percent_of_a_core, lambda site: asyncio.sleep(0)),
        ):
            few, many = await method(sites, ask)
            print(f"{row:50}{few:10.1f}{many:10.1f}{many / few if few else 1:7.2f}", flush=True)
