"""Quorate: three nodes, and a worker in a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import quorate.app as q
from peers.durable.common import (
    CHILDREN,
    LIMITED,
    PARENTS,
    PATIENCE,
    RETENTION,
    Run,
    System,
    free_port,
    held_step,
    python,
    until,
)
from quorate import __version__, aio
from quorate.app.admin.connection import open_admin
from quorate.testing import ProcessCluster

SLOTS = 64
SECONDS_KEPT = float(os.environ.get(RETENTION) or 7 * 86_400)

app = q.App("runs")


class Counting(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        total = 0
        for _ in range(steps):
            total = await self.add(total)
        return total

    @q.step
    async def add(self, total: int) -> int:
        return total + 1


@app.workflow(slots=SLOTS, retention=SECONDS_KEPT)
class Count(Counting):
    pass


@app.workflow(slots=SLOTS, retention=SECONDS_KEPT, limit=app.limit("wide", concurrency=1_000_000))
class Limited(Counting):
    pass


@app.workflow(slots=SLOTS, retention=SECONDS_KEPT)
class Parent(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        return max(await asyncio.gather(*(Count.at(f"{self.id}-{n}").execute(steps) for n in range(CHILDREN))))


@app.workflow(slots=SLOTS)
class Held(q.Workflow[str, None]):
    async def run(self, path: str) -> None:
        await self.hold(path)

    @q.step
    async def hold(self, path: str) -> None:
        await held_step(path)


@app.workflow(slots=SLOTS)
class Waiting(q.Workflow[None, int]):
    wake = q.Signal(int)

    async def run(self, input: None) -> int:
        return await self.wake.wait(timeout=timedelta(days=30))


@app.workflow(slots=1)
class Timed(q.Workflow[int, list[float]]):
    """Returns the times at which its last twenty steps ran."""

    async def run(self, steps: int) -> list[float]:
        return [await self.time() for _ in range(steps)][-20:]

    @q.step
    async def time(self) -> float:
        return time.monotonic()


@app.workflow(slots=1)
class Long(q.Workflow[int, None]):
    wake = q.Signal(None)

    async def run(self, steps: int) -> None:
        for number in range(steps):
            await self.echo(number)
        await self.wake.wait()

    @q.step
    async def echo(self, number: int) -> int:
        return number


@app.workflow(slots=1)
class Wide(q.Workflow[tuple[str, int], int]):
    async def run(self, input: tuple[str, int]) -> int:
        kind, count = input
        if kind == "sleeps":
            return len(await asyncio.gather(*(self.sleep(0.001) for _ in range(count))))
        return sum(await asyncio.gather(*(Count.at(f"{self.id}-{n}").execute(1) for n in range(count))))


@app.sharded(slots=1)
class Commits(q.Component[str]):
    @q.call
    async def count(self, steps: int) -> int:
        for total in range(steps + 1):
            await self.state.put(total)
        return steps


def worker(url: str, store: str = "cluster") -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """A worker that erases runs also has metrics, as in production."""
    options = [f"--url={url}", f"--store={store}", "--log-level=error"]
    options += [f"--http=127.0.0.1:{free_port()}"] if os.environ.get(RETENTION) else []
    return python("quorate", "app", "run", "peers.durable.quorate:app", *options)


async def balanced(url: str, workers: int) -> None:
    """Wait until so many workers have their shares of the slots."""
    async with aio.connect(url, timeout=PATIENCE) as client, open_admin(client, app.name) as admin:

        def has_shares(component: str) -> bool:
            shares = Counter(claim.worker for claim in admin.table.claims.get(component, {}).values())
            return list(shares.values()) == [SLOTS // workers] * workers

        await until(lambda: all(map(has_shares, ("Count", "Held", "Waiting"))))


async def count(steps: int) -> int:
    return await Count.at(uuid.uuid4().hex, timeout=PATIENCE).execute(steps, timeout=PATIENCE)


async def start_and_wait(steps: int) -> int:
    run = Count.at(uuid.uuid4().hex, timeout=PATIENCE)
    await run.start(steps)
    return await run.result(timeout=PATIENCE)


async def workloads() -> dict[str, list[Run]]:
    return {
        LIMITED: [lambda steps: Limited.at(uuid.uuid4().hex, timeout=PATIENCE).execute(steps, timeout=PATIENCE)],
        PARENTS: [lambda steps: Parent.at(uuid.uuid4().hex, timeout=PATIENCE).execute(steps, timeout=PATIENCE)],
    }


@contextlib.asynccontextmanager
async def serve(program: str, folder: Path) -> AsyncIterator[System]:
    async with contextlib.AsyncExitStack() as stack:
        url = stack.enter_context(ProcessCluster(3, directory=folder / "nodes")).url
        stack.enter_context(worker(url))
        running = await stack.enter_async_context(app.connect(url))

        async def hold(paths: list[str]) -> None:
            stack.enter_context(worker(url))
            await balanced(url, 2)
            for path in paths:
                await Held.at(Path(path).name, timeout=PATIENCE).start(path)

        yield System(
            f"Quorate {__version__}", "each step, on three nodes, of which two must have synced",
            {"execute": count, "start and result": start_and_wait}, hold, "a second worker takes over",
            count_keys=running.client.count, workloads=workloads, erases=True,
        )  # fmt: skip
