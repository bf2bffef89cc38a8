"""The app of `python -m bench fleet`, and a worker that takes commands from a pipe."""

from __future__ import annotations

import asyncio
import os
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from typing import Any

import quorate.app as q
from fleet.meter import Cost, Meter
from peers.queues.common import run

PATIENCE = 300.0
LEASE_SECONDS = 30

app = q.App("fleet")
queue = app.queue("default")


async def work() -> None:
    pass


task, *other_tasks = (app.task(name=f"task{number}", queue=queue)(work) for number in range(21))


@app.workflow()
class Order(q.Workflow[int, int]):
    async def run(self, amount: int) -> int:
        return await self.add(await self.add(amount))

    @q.step
    async def add(self, amount: int) -> int:
        return amount + 1


@app.sharded(slots=1024)
class Item(q.Component[int]):
    @q.call
    async def touch(self) -> None:
        pass


REQUESTS: dict[str, Callable[[], Awaitable[object]]] = {
    "call": lambda: Item.at(random.getrandbits(60), timeout=PATIENCE).touch(),
    "workflow": lambda: Order.at(uuid.uuid4().hex, timeout=PATIENCE).execute(0),
}


class Commands:
    async def start_meter(self, counts_calls: bool) -> None:
        self._meter = Meter(counts_calls)

    async def stop_meter(self, profile_file: str | None) -> tuple[Cost, float]:
        return self._meter.stop(profile_file and f"{profile_file}-{app.running.name}.prof")

    async def connect_to_all(self) -> None:
        for name in app.running.watcher.table.workers.keys() - {app.running.name}:
            await app.running.caller.ping(name, PATIENCE)

    async def request(self, kind: str, count: int, seconds: float) -> None:
        """Make requests one after the other, at random moments within some seconds."""
        now = time.monotonic()
        for moment in sorted(now + random.uniform(0, seconds) for _ in range(count)):
            await asyncio.sleep(max(moment - time.monotonic(), 0.001))
            await REQUESTS[kind]()


async def receive(pipe: Connection) -> Any:
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(pipe.fileno(), is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(pipe.fileno())
    return pipe.recv()


def serve(pipe: Connection, url: str, options: dict[str, Any]) -> None:
    """Be a worker until the command is None, or the pipe is closed."""

    async def follow_commands() -> None:
        commands = Commands()
        async with app.run(url, ttl=LEASE_SECONDS, **options):
            pipe.send(None)
            while (command := await receive(pipe)) is not None:
                name, *arguments = command
                pipe.send(await getattr(commands, name)(*arguments))
        pipe.send(None)

    os.setsid()  # like the servers; Linux may give all processes of one session a single share of the processor
    run(follow_commands())
