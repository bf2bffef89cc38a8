"""An app with each kind of request. As a program it is a worker, for ``start_workers``."""

import asyncio
import sys
from collections.abc import AsyncIterator

import quorate.app as q

app = q.App("replaced")


@app.sharded(slots=1)
class Counter(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self) -> int:
        await self.state.put(total := await self.state.get(int, default=0) + 1)
        return total

    @q.stream
    async def names(self) -> AsyncIterator[str]:
        yield app.running.name


@app.workflow(slots=1)
class Double(q.Workflow[int, int]):
    async def run(self, number: int) -> int:
        return 2 * number


async def work(url: str, name: str, ttl: str) -> None:
    async with app.run(url, name=name, ttl=float(ttl)):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
