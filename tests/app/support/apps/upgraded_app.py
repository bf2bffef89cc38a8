"""A workflow that Quorate 0.3 can run too. As a program: ``work URL STORE``, or ``signal URL RUN SIGNAL VALUE KEY``."""

import asyncio
import sys

import quorate.app as q
from quorate import QuorateError

app = q.App("votes")


@app.workflow(slots=4)
class Vote(q.Workflow[int, list[str]]):
    yes = q.Signal(str)
    no = q.Signal(str)

    async def run(self, count: int) -> list[str]:
        return [await self.count(await signal.wait()) for signal in [self.yes] * count + [self.no]]

    @q.step
    async def count(self, name: str) -> str:
        return name.upper()


async def work(url: str, store: str) -> None:
    async with app.run(url, name="old", ttl=40, store=store):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def signal(url: str, run: str, name: str, value: str, key: str) -> None:
    async with app.connect(url):
        await Vote.at(run, timeout=60).signal(getattr(Vote, name), value, idempotency_key=key)
        print("sent")


if __name__ == "__main__":
    try:
        asyncio.run({"work": work, "signal": signal}[sys.argv[1]](*sys.argv[2:]))
    except QuorateError as error:
        print(f"{type(error).__name__}: {error}")
