"""An app whose ended runs fill a store. As a program, it fills the one at QUORATE_URL, also with an earlier release."""

import asyncio
import contextlib
import itertools

import quorate
import quorate.app as q

PATIENCE = 120.0


class Mill:
    """``defaults`` are those of the queue of both tasks, and the options of the workflow."""

    def __init__(self, **defaults):
        self.app = app = q.App("clinic")
        queue = app.queue("default", retry=q.Retry(attempts=1), **defaults)

        @app.task(queue=queue)
        async def grind(text: str) -> None:
            if text == "stone":
                raise ValueError("too hard")

        @app.task(queue=queue)
        async def sift(text: str) -> None:
            pass

        @app.workflow(slots=2, **defaults)
        class Order(q.Workflow[int, None]):
            go = q.Signal(bool)

            async def run(self, sleeps: int) -> None:
                await asyncio.gather(*(self.sleep(0) for _ in range(sleeps)))
                if not await self.go.wait():
                    await grind.at(f"of {self.id}").execute("stone")

        @app.sharded(slots=1)
        class Note(q.Component[int]):
            @q.call
            async def write(self) -> None:
                await self.state.put("x" * 100)

        self.grind, self.sift, self.Order, self.Note = grind, sift, Order, Note

    async def end(self, id, text="corn", task=None):
        with contextlib.suppress(q.StepFailed):
            await (task or self.grind).at(id, timeout=PATIENCE).execute(text)

    async def ids(self, *workflows, status=None):
        workflows = workflows or (self.grind, self.sift, self.Order)
        while True:
            with contextlib.suppress(q.IndexNotReady):  # a list waits only two seconds for its index
                return sorted([run.id for one in workflows async for run in self.app.runs(one, status=status)])


async def fill(url=None):
    """Leave 100 completed runs, a failed one and a row of ``enqueue`` in a store that has no room for one more key."""
    mill = Mill()
    async with quorate.aio.connect(url, timeout=PATIENCE) as client:
        async with mill.app.run(client, ttl=PATIENCE):
            await mill.end("failed", "stone")
            for number in range(100):
                await mill.grind.at(str(number)).aenqueue("corn")
            while len(await mill.ids(status="completed")) < 100:
                await asyncio.sleep(0.05)
        async with mill.app.connect(client):
            await client.set_limits(keys=(await client.status())["store"]["keys"] + 1)
            with contextlib.suppress(quorate.LimitExceeded):
                for number in itertools.count():
                    await mill.sift.at(f"late{number}").aenqueue("corn")


if __name__ == "__main__":
    asyncio.run(fill())
