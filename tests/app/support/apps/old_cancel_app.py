"""The app whose state is in ``door/format-7.jsonl``. Its runs rely on what a cancel did in Quorate 0.10.0.

``PYTHON_OF_0.10.0 old_cancel_app.py`` writes that file.
"""

import asyncio
import contextlib
import subprocess
import sys
from pathlib import Path

import quorate.app as q
from quorate.testing import ProcessCluster

FILE = Path(__file__).parents[2] / "door/format-7.jsonl"
CENTURY = 100 * 365 * 86_400

app = q.App("old")
steps: list[str] = []


class Base(q.Workflow[None, str]):
    go = q.Signal(None)

    @q.step
    async def do(self, name: str) -> str:
        steps.append(f"{self.id}: {name}")
        return name


@app.workflow(slots=1, retention=CENTURY)
class Child(Base):
    async def run(self) -> str:
        await self.go.wait()
        return await self.do("charge")


@app.workflow(slots=1)
class Catching(Base):
    async def run(self) -> str:
        with contextlib.suppress(Exception):
            await self.sleep(CENTURY)
        await self.do("go on")
        await self.go.wait()
        return "completed"


@app.workflow(slots=1)
class Parent(Base):
    async def run(self) -> str:
        self.on_failure(self.do, "refund")
        try:
            return await Child.at(self.id).execute(None)
        finally:
            await self.do("clean up")
            await self.go.wait()


@app.workflow(slots=1)
class Impatient(Base):
    async def run(self) -> str:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(Child.at(self.id).execute(None), 0.5)
        await self.do("remind")
        return await Child.at(self.id).result()


async def leave_runs(url):
    """Leave runs that were canceled, and runs that a test can cancel."""
    async with app.run(url):
        await Impatient.at("impatient").start(None)
        for id in "before", "after":
            await Catching.at(id).start(None)
            await Parent.at(id).start(None)
        await asyncio.sleep(2)
        await Catching.at("before").cancel()
        await Parent.at("before").cancel()
        await asyncio.sleep(2)
        assert sorted(steps) == ["before: clean up", "before: go on", "impatient: remind"]


if __name__ == "__main__":
    with ProcessCluster(1, durability="memory") as cluster:
        asyncio.run(leave_runs(cluster.url))
        subprocess.run(
            [sys.executable, "-m", "quorate", "app", "export", "old", FILE, "--url", cluster.url], check=True
        )
