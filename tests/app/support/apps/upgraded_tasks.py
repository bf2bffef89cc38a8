"""A task and a component that Quorate 0.6 can run too. As a program: ``work URL STORE``, or ``use URL FOLDER``."""

import asyncio
import sys
import time
from pathlib import Path

import quorate.app as q
from quorate import QuorateError

app = q.App("notes")


@app.task(queue=app.queue("default", concurrency=2))
def note(folder: str, name: str) -> str:
    with Path(folder, name).open("a", encoding="utf-8") as file:
        file.write("attempt\n")
    time.sleep(0.5)  # so that workers are replaced during attempts
    while name == "held" and Path(folder, "hold").exists():
        time.sleep(0.05)
    return name


@app.sharded(slots=4)
class Tally(q.Component[int]):
    @q.call(idempotent=True)
    async def add(self) -> int:
        await self.state.put(count := await self.state.get(int, default=0) + 1)
        return count


async def work(url: str, store: str) -> None:
    async with app.run(url, ttl=40, store=store):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def use(url: str, folder: str) -> None:
    async with app.connect(url):
        enqueued = note.at(await note.aenqueue(folder, "enqueued"))
        while not await asyncio.to_thread(Path(folder, "enqueued").exists):  # it has no run until it is relayed
            await asyncio.sleep(0.05)
        await note.at("started", timeout=60).start(folder, "started")
        print(await enqueued.result(timeout=60), await note.at("started").result(timeout=60))
        print(await Tally.at(7, timeout=60).add(), (await note.at("held", timeout=60).status()).status)
        print(len([run async for run in app.runs(note)]))


if __name__ == "__main__":
    try:
        asyncio.run({"work": work, "use": use}[sys.argv[1]](*sys.argv[2:]))
    except QuorateError as error:
        print(f"{type(error).__name__}: {error}")
