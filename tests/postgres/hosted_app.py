"""An app of the usual size: 120 tasks, 20 workflows and 10 components. As a program, it is a web process."""

import asyncio
import ctypes
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import quorate.app as q
from quorate.limits import VALUE_BYTES_MAX

PATIENCE = 180.0

app = q.App("hosted")
app.queue("default", concurrency=8)


def declare_task(number):
    @app.task(name=f"add{number}")
    def add(value: int) -> int:
        return value + number

    return add


def declare_workflow(number):
    @app.workflow(name=f"Order{number}")
    class Order(q.Workflow[int, int]):
        async def run(self, value: int) -> int:
            return await self.double(value)

        @q.step
        async def double(self, value: int) -> int:
            return 2 * value

    return Order


def declare_component(number):
    @app.sharded(name=f"Mirror{number}")
    class Mirror(q.Component[int]):
        @q.read
        async def echo(self, data: bytes) -> bytes:
            return data

        @q.stream
        async def count(self, end: int) -> AsyncIterator[int]:
            for value in range(end):
                yield value

    return Mirror


TASKS = [declare_task(number) for number in range(118)]
WORKFLOWS = [declare_workflow(number) for number in range(20)]
COMPONENTS = [declare_component(number) for number in range(10)]


def note_attempt(name):
    with open(f"{name}.attempts", "a", encoding="ascii") as attempts:
        attempts.write(f"{os.getpid()}\n")


@app.task
async def hold(name: str) -> None:
    note_attempt(name)
    while not Path(f"{name}.released").exists():
        await asyncio.sleep(0.1)


@app.task
def freeze(name: str) -> None:
    note_attempt(name)
    ctypes.PyDLL(None).sleep(int(name))  # keeps the GIL


async def use_everything():
    async def result_of(program):
        return await (await program.at(timeout=PATIENCE).start(1)).result(timeout=PATIENCE)

    async def order(workflow):
        run = workflow.at(os.urandom(8).hex(), timeout=PATIENCE)
        await run.start(21)
        return await run.result(timeout=PATIENCE)

    assert await asyncio.gather(*map(result_of, TASKS)) == list(range(1, len(TASKS) + 1))
    assert set(await asyncio.gather(*map(order, WORKFLOWS))) == {42}
    for key, component in enumerate(COMPONENTS):
        assert await component.at(key, timeout=PATIENCE).echo(b"1") == b"1"


async def use_streams_and_the_largest_value():
    mirror, largest = COMPONENTS[0].at(0, timeout=PATIENCE), os.urandom(VALUE_BYTES_MAX - 16)
    assert await mirror.echo(largest) == largest
    assert [value async for value in mirror.count(100)] == list(range(100))


async def delay_tasks():
    await asyncio.gather(*(task.at(after=3600, timeout=PATIENCE).start(1) for task in TASKS[:50]))


async def start(task, name):
    await globals()[task].at(name, timeout=PATIENCE).start(name)


async def finish(task, name):
    Path(f"{name}.released").touch()
    await globals()[task].at(name, timeout=PATIENCE).result(timeout=PATIENCE)


async def serve():
    """Run the function that each line names."""
    async with app.connect():
        while words := (await asyncio.to_thread(sys.stdin.readline)).split():
            await globals()[words[0]](*words[1:])
            print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(serve())
