"""Real workers, one in each process. They are forked after the imports, so that a hundred start in seconds."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from multiprocessing.connection import Connection
from typing import Any

from fleet.meter import Cost
from fleet.program import PATIENCE, app, receive, serve, task
from quorate.app.common.batches import in_batches
from quorate.app.indexes.builds import watched_builds
from quorate.testing import PostgresServer, ProcessCluster

POLL_SECONDS = 0.25
STARTS_AT_ONCE = 12
"""More would starve the store, which shares the machine, until their requests time out."""
WITHOUT_SLOTS = 0.0001
"""A weight with which a worker that joins gets no slots."""
SERVICES = {"nodes": "three nodes", "postgres": "PostgreSQL"}


class Workers:
    """The workers of the app, as seen by a process that is connected to it."""

    def __init__(self, stack: contextlib.ExitStack, url: str) -> None:
        self.table = app.running.watcher.table
        self.pipes: dict[str, Connection] = {}
        self._stack, self._url = stack, url
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["quorate.app", "quorate.app.running", "asyncpg", "uvloop"])

    async def start(self, *names: str, **options: Any) -> None:
        for batch in in_batches(names, STARTS_AT_ONCE):
            await asyncio.gather(*(self._start_one(name, options) for name in batch))
            await self.settle()

    async def _start_one(self, name: str, options: dict[str, Any]) -> None:
        self.pipes[name], other_end = self._context.Pipe()
        process = self._context.Process(target=serve, args=(other_end, self._url, {"name": name, **options}))
        process.start()
        other_end.close()
        self._stack.callback(process.kill)
        await receive(self.pipes[name])

    async def stop(self, name: str) -> None:
        with self.pipes.pop(name) as pipe:
            pipe.send(None)
            await receive(pipe)
        await self.settle()

    async def ask(self, *command: Any, names: list[str] | None = None) -> dict[str, Any]:
        """Let workers carry out one of the ``Commands`` at the same time, and return their results."""
        pipes = {name: self.pipes[name] for name in names or self.pipes}
        for pipe in pipes.values():
            pipe.send(command)
        return {name: await receive(pipe) for name, pipe in pipes.items()}

    async def measure(
        self, action: Callable[[], Awaitable[Any]], *, counts_calls: bool = False, profile_file: str | None = None
    ) -> dict[str, tuple[Cost, float]]:
        """Return the cost and the duration of an action, for each worker that is there before and after it."""
        before = await self.ask("start_meter", counts_calls)
        await action()
        return await self.ask("stop_meter", profile_file, names=[name for name in before if name in self.pipes])

    async def settle(self) -> None:
        """Wait until each slot is with its planned owner, and all indexes are complete."""
        deadline, table = time.monotonic() + PATIENCE, self.table
        while table.workers.keys() != self.pipes.keys() or not all(map(self._is_ready, table.declarations)):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the slots have not settled within {PATIENCE:g} s")
            await asyncio.sleep(POLL_SECONDS)

    def _is_ready(self, component: str) -> bool:
        if self.table.declarations[component].kind == "task":
            return True
        plan, claims = self.table.plans.get(component), self.table.claims.get(component, {})
        if plan is None or len(claims) < plan.slots or (plan.slots > 1 and set(plan.names) != self.pipes.keys()):
            return False
        builds = watched_builds(self.table, component)
        if builds is not None and not builds.select("complete"):
            return False
        return all(claim.worker == plan.owner(int(slot)) for slot, claim in claims.items())


async def wait_until_executed() -> None:
    """Wait for the tasks that are enqueued by now. A queue keeps their order."""
    last = task.at(timeout=PATIENCE)
    await last.aenqueue()
    await last.result(timeout=PATIENCE)


@contextlib.asynccontextmanager
async def new_app(service: str) -> AsyncIterator[Workers]:
    with contextlib.ExitStack() as stack:
        servers = ProcessCluster(3) if service == "nodes" else PostgresServer({"max_connections": 1500})
        stack.enter_context(servers)
        async with app.connect(servers.url):
            yield Workers(stack, servers.url)
