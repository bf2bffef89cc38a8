"""The app of `python -m bench limits`. Its steps return the times of the machine's monotonic clock."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import quorate.app as q

PLACES = 20
STEP_SECONDS = 0.1
SLOTS = 64

app = q.App("limited")
model = app.limit("model", concurrency=PLACES)
wide = app.limit("wide", concurrency=1_000_000)
single = app.limit("single", concurrency=1)
jobs = app.limit("jobs", concurrency=1)


@app.workflow(slots=SLOTS)
class Ask(q.Workflow[int, tuple[float, float]]):
    async def run(self, steps: int) -> tuple[float, float]:
        return [await self.ask() for _ in range(steps)][-1]

    @q.step(limit=model)
    async def ask(self) -> tuple[float, float]:
        started = time.monotonic()
        await asyncio.sleep(STEP_SECONDS)
        return started, time.monotonic()


@app.workflow(slots=SLOTS)
class Count(q.Workflow[bool, int]):
    async def run(self, is_limited: bool) -> int:
        total = 0
        for _ in range(10):
            total = await (self.add_limited if is_limited else self.add)(total)
        return total

    @q.step
    async def add(self, total: int) -> int:
        return total + 1

    @q.step(limit=wide)
    async def add_limited(self, total: int) -> int:
        return total + 1


@app.workflow(slots=SLOTS)
class Hold(q.Workflow[str, float]):
    """The first attempt for a path writes its process id there, and never ends."""

    async def run(self, path: str) -> float:
        return await self.hold(path)

    @q.step(limit=single)
    async def hold(self, path: str) -> float:
        if not Path(path).exists():
            Path(path).write_text(str(os.getpid()))
            await asyncio.Future()
        return time.monotonic()


@app.workflow(slots=SLOTS, limit=jobs)
class Queued(q.Workflow[None, float]):
    async def run(self, input: None) -> float:
        return await self.time()

    @q.step
    async def time(self) -> float:
        return time.monotonic()


@app.workflow(slots=SLOTS)
class Speak(q.Workflow[int, None]):
    tokens = q.Output(float)

    async def run(self, count: int) -> None:
        await self.speak(count)

    @q.step
    async def speak(self, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0.01)
            await self.tokens.emit(time.monotonic())


@app.sharded(slots=SLOTS)
class Counter(q.Component[int]):
    @q.call(idempotent=True)
    async def add(self) -> int:
        await self.state.put(await self.state.get(int, default=0) + 1)
        return os.getpid()
