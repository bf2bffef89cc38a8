"""The app of the script `arrivals`, for both releases. As a program, it sends tasks until its input is closed."""

import asyncio
import contextlib
import itertools
import os
import sys

import asyncpg

import quorate.app as q
from quorate import QuorateError

PAUSE_SECONDS = 0.3
BURST = 3

app = q.App("arrivals")
shop = app.database("shop")


@app.lifespan
async def pools():
    async with asyncpg.create_pool(os.environ["SHOP_URL"], min_size=0) as pool:
        yield {"shop": pool}


async def work(name: str) -> None:
    """Record the step's id. A repeated attempt has the same one, and a second run has another."""
    with open(os.environ["STARTS"], "ab", buffering=0) as file:
        file.write(f"{name} {q.step_id()}\n".encode())


TASKS = {"kept": app.task(name="kept")(work), "erased": app.task(name="erased", retention=0)(work)}


async def send(source, task, names, number, connection):
    options = {"group": f"g{number % 5}", "priority": number % 3} if number % 2 else {}
    if source == "enqueue":
        await task.at(**options).aenqueue(names[0])
        await task.at(**options).aenqueue_many((name,) for name in names[1:])
        return
    async with connection.transaction():
        for name in names:
            await shop.send(connection, task.at(**options).start, name)


async def main(sender):
    """Print the name of each task whose sending has returned."""
    connection = await asyncpg.connect(os.environ["SHOP_URL"])
    end_of_input = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    for number in itertools.count():
        for source, task in itertools.product(("enqueue", "outbox"), TASKS):
            await asyncio.sleep(PAUSE_SECONDS)
            if end_of_input.done():
                await connection.close()
                return
            names = [f"{sender}/{source}/{task}:{number}.{index}" for index in range(BURST)]
            with contextlib.suppress(QuorateError):
                await send(source, TASKS[task], names, number, connection)
                print(*names, sep="\n", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
