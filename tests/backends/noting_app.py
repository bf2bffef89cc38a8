"""An app whose task notes each attempt in the directory of its worker. Quorate 0.6 runs it too."""

import asyncio
import sys

import quorate.app as q

app = q.App("noting")


@app.task
async def note(number: int) -> int:
    with open("attempts.txt", "a") as file:
        print(number, file=file)
    await asyncio.sleep(0.3)  # so that attempts are running when their slots move
    return number


@app.sharded(slots=1024)
class Filler(q.Component[str]):
    """With its slots, hand-overs have their full size."""

    @q.call
    async def ping(self) -> None:
        pass


async def main(url):
    async with app.run(url, ttl=30, stop_seconds=120) as worker:
        await worker.wait_for_signal()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
