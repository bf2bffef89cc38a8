"""Writes the source of an app of a given size. Each task is a function of its own, as in a real project."""

from __future__ import annotations

import argparse
from typing import Final, NamedTuple


class Size(NamedTuple):
    """An app that has workflows also has a limit, schedules and a database."""

    name: str
    tasks: int
    workflows: int = 0
    components: int = 0


SIZES: Final = {
    "small": Size("small", 2, 1, 1),
    "usual": Size("usual", 120, 20, 10),
    "tenfold": Size("tenfold", 1200, 200, 100),
}
TASKS_PER_MODEL: Final = 10
ATTEMPTS: Final = "attempts.txt"
"""The file in the workers' directory that gets a line for each attempt of a task."""

_HEAD: Final = f"""
import os

import pydantic

import quorate.app as q

app = q.App("shop", version=os.environ.get("SHOP_VERSION", "1"))

def note_attempt():
    with open("{ATTEMPTS}", "a") as file:
        print(q.step_id(), file=file)
"""
_CELERY_HEAD: Final = """
import celery
import pydantic

app = celery.Celery("shop")
"""
_SERVICES: Final = """
import asyncpg

provider = app.limit("provider", concurrency=8)
schedules = app.schedules()
database = app.database("orders")

@app.lifespan
async def open_pool():
    async with asyncpg.create_pool(os.environ["SHOP_DATABASE"], min_size=0, max_size=2) as pool:
        yield {"orders": pool}
"""
_MODEL: Final = """
class Order{number}(pydantic.BaseModel):
    id: int
    customer: str
    lines: list[str] = []
"""
_TASK: Final = """
@app.task({options})
def task_{number}(order: Order{model}, copies: int = 1) -> int:
    note_attempt()
    return order.id * copies
"""
_WORKFLOW: Final = """
@app.workflow
class Flow{number}(q.Workflow[Order0, int]):
    async def run(self, order: Order0) -> int:
        await Stock{component}.at(order.customer).reserve(1)
        return await self.charge(order.id)

    @q.step
    def charge(self, id: int) -> int:
        return id
"""
_COMPONENT: Final = """
@app.sharded()
class Stock{number}(q.Component[str]):
    @q.call(idempotent=True)
    async def reserve(self, count: int) -> None:
        await self.state.put(await self.state.get(int, default=0) + count)

    @q.read
    async def reserved(self) -> int:
        return await self.state.get(int, default=0)
"""


def parse_size(text: str) -> Size:
    """Return a size by its name. A number stands for an app with that many tasks and nothing else."""
    if text.isdecimal() and int(text):
        return Size(f"{int(text):,} tasks", int(text))
    if text.lower() not in SIZES:
        raise argparse.ArgumentTypeError(f"unknown size {text!r}: expected {', '.join(SIZES)} or a number of tasks")
    return SIZES[text.lower()]


def _models(size: Size) -> list[str]:
    return [_MODEL.format(number=number) for number in range((size.tasks - 1) // TASKS_PER_MODEL + 1)]


def _tasks(size: Size) -> list[str]:
    limited = range(1, size.tasks, 10) if size.workflows else ()
    return [
        _TASK.format(number=number, model=number // TASKS_PER_MODEL, options="limit=provider" * (number in limited))
        for number in range(size.tasks)
    ]


def source(size: Size) -> str:
    """Return the module of an app."""
    parts = [_HEAD, _SERVICES if size.workflows else "", *_models(size), *_tasks(size)]
    parts += [_COMPONENT.format(number=number) for number in range(size.components)]
    parts += [_WORKFLOW.format(number=number, component=number % size.components) for number in range(size.workflows)]
    return "".join(parts)


def timed_declarations(count: int, *, with_celery: bool) -> str:
    """Return a script that prints the processor time of one declaration, without the first, which imports modules."""
    size = Size("", count + 1)
    first, *others = _tasks(size)
    # Celery defers the work of a declaration until its app is finalized.
    head = _CELERY_HEAD + "app.finalize()\n" if with_celery else _HEAD
    begin, end = "import time\nbegan = time.process_time()\n", f"print((time.process_time() - began) / {count})\n"
    return "".join([head, *_models(size), first, begin, *others, end])
