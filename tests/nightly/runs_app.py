"""The app of tests/nightly/runs. Each deployment is a copy of this file with one more patch at each marked line."""

import asyncio
import contextlib
import json
import os
from dataclasses import dataclass

import quorate.app as q

CHUNKS = 4
WINDOW = 2
PARTS = 2
WORDS = ["one", "two", "three"]
FOREVER = q.Retry(attempts=None, pause=0.2, pause_max=1)

app = q.App("runs", version="0")
model = app.limit("model", concurrency=8)
imports = app.limit("imports", per_group=8)


@dataclass
class Job:
    seconds: float
    """How long the chunks may take."""


async def ask(run: str, stage: str, number: int = 0) -> None:
    """Send one request to the provider, and raise if it is down."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(os.environ["PROVIDER_PORT"]))
    with contextlib.closing(writer):
        writer.write(json.dumps([run, stage, number, q.step_id()]).encode() + b"\n")
        if await reader.readline() != b"ok\n":
            raise ConnectionError("the provider is down")


@app.workflow(slots=8, limit=imports)
class Import(q.Workflow[Job, list[str]]):
    """Maps chunks under a timeout, leaves its limit, and waits for two notes."""

    note = q.Signal(str)
    progress = q.Output(str)

    async def run(self, job: Job) -> list[str]:
        self.on_failure(self.undo)
        await self.progress.emit("begun")
        await self.screen_if_patched()
        await self.prepare()
        try:
            async with asyncio.timeout(job.seconds):
                await q.map(self.process, range(CHUNKS), window=WINDOW)
            outcome = "done"
        except TimeoutError:
            outcome = "late"
        await self.progress.emit(outcome)
        await self.leave_limit()
        notes = [await self.note.wait(), await self.note.wait()]
        await self.write()
        await self.progress.emit("ended")
        return [outcome, *notes]

    async def screen_if_patched(self) -> None:
        """Take the step of the newest patch that applies."""
        # Patches go here.

    async def process(self, chunk: int) -> None:
        try:
            await self.analyze(chunk)
        finally:
            await self.release(chunk)

    @q.step(retry=FOREVER)
    async def screen(self, release: int) -> None:
        await ask(self.id, "screen", release)

    @q.step(retry=FOREVER)
    async def prepare(self) -> None:
        await ask(self.id, "prepare")

    @q.step(retry=FOREVER, limit=model, concurrency=3)
    async def analyze(self, chunk: int) -> None:
        await ask(self.id, "analyze", chunk)

    @q.step(retry=FOREVER)
    async def release(self, chunk: int) -> None:
        await ask(self.id, "release", chunk)

    @q.step(retry=FOREVER, limit=model)
    async def write(self) -> None:
        for word in WORDS:
            await self.progress.emit(word)
            await ask(self.id, "write")

    @q.step
    async def undo(self) -> None:
        await ask(self.id, "undo")


@app.workflow(slots=8)
class Part(q.Workflow[int, int]):
    """A child, which fails while the provider is down for its family."""

    async def run(self, number: int) -> int:
        await self.screen_if_patched()
        await self.prepare()
        await self.convert()
        return number + 1

    async def screen_if_patched(self) -> None:
        """Take the step of the newest patch that applies."""
        # Patches go here.

    @q.step(retry=FOREVER)
    async def screen(self, release: int) -> None:
        await ask(self.id, "screen", release)

    @q.step(retry=FOREVER)
    async def prepare(self) -> None:
        await ask(self.id, "prepare")

    @q.step(retry=q.Retry(attempts=2, pause=0.2), limit=model, concurrency=3)
    async def convert(self) -> None:
        await ask(self.id, "convert")


@app.workflow(slots=8, limit=imports)
class Batch(q.Workflow[int, list[str]]):
    """A parent. It has no compensation, so one ``resume()`` repairs it with its children."""

    note = q.Signal(str)
    progress = q.Output(str)

    async def run(self, count: int) -> list[str]:
        await self.progress.emit("begun")
        parts = [Part.at(f"{self.id}.{number}") for number in range(count)]
        for number, part in enumerate(parts):
            await part.start(number)
        try:
            results = await asyncio.gather(*(part.result() for part in parts))
        finally:
            await self.tidy()
        await self.leave_limit()
        notes = [await self.note.wait(), await self.note.wait()]
        await self.progress.emit("ended")
        return [str(sum(results)), *notes]

    @q.step(retry=FOREVER)
    async def tidy(self) -> None:
        await self.progress.emit("tidied")
        await ask(self.id, "tidy")


@app.sharded(slots=8)
class Desk(q.Component[str]):
    """Sends signals as messages to the run whose id is its key."""

    @q.call(idempotent=True)
    async def annotate(self, is_batch: bool, text: str) -> None:
        workflow = Batch if is_batch else Import
        await self.send(workflow.at(self.key).signal, workflow.note, text)
