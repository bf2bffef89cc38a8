"""What the task queues share: their interface, the body of their task, and the start of their workers."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from common.processes import family_seconds
from quorate._process.system import die_with_parent

SENDERS = 32
RETENTION_SECONDS = 2.0
"""For systems that erase ended tasks later. It is short, so that erasing keeps pace during the measurement."""
COUNTER = "BENCH_COUNTER"
"""The environment variable with the path of a file that has one byte for each task that has run."""
DATABASE = "BENCH_DATABASE"
"""The environment variable with the URL of an empty database that has the table ``orders``."""
ORDER = "INSERT INTO orders (cents) VALUES (500)"


async def _has_nothing_to_erase() -> bool:
    return True


class Queue(NamedTuple):
    name: str
    syncs: str
    cleans: str
    enqueue: Callable[[], Any]
    """Returns when one more task is stored. The result is awaited, unless ``is_blocking``."""
    is_drained: Callable[[], Awaitable[bool]]
    """Returns whether the system has stored the end of the tasks, after all of them have run."""
    is_blocking: bool = False
    """Whether ``enqueue`` is a plain function, so that each sender is a thread."""
    backlog_seconds: float = 0.0
    """The processor time that all processes have spent on storing the backlog."""
    is_erased: Callable[[], Awaitable[bool]] = _has_nothing_to_erase
    """Returns whether the system has erased what it keeps of ended tasks."""


@functools.cache
def _counter() -> int:
    return os.open(os.environ[COUNTER], os.O_WRONLY | os.O_APPEND)


def note(cents: int) -> None:
    """The body of every task. Counting outside the systems spares them the cost of being asked for results."""
    os.write(_counter(), b".")


async def note_async(cents: int) -> None:
    note(cents)


NOTES: dict[str, Callable[[int], Any]] = {"async": note_async, "plain": note}


def open_pool(min_size: int = SENDERS) -> Any:
    """Return a pool of asyncpg. Like that of psycopg, it sends no statement when a connection is returned."""

    async def keep_settings(connection: object) -> None:
        pass

    create_pool = importlib.import_module("asyncpg").create_pool
    return create_pool(os.environ[DATABASE], min_size=min_size, max_size=SENDERS, reset=keep_settings)


async def in_threads(functions: Sequence[Callable[[], object]]) -> None:
    """Call the functions, in as many threads as there are senders."""
    with ThreadPoolExecutor(SENDERS) as threads:
        await asyncio.gather(*(asyncio.wrap_future(threads.submit(function)) for function in functions))


async def processor_seconds_of(work: Awaitable[object]) -> float:
    """Return the processor time of this process and its descendants, which include the servers, during some work."""
    before = family_seconds()
    await work
    return family_seconds() - before


def fork(processes: int) -> int:
    """Become so many processes, which saves their imports. Returns the number of this one."""
    parent = os.getpid()
    for number in range(1, processes):
        if not os.fork():
            die_with_parent(parent)
            return number
    return 0


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop if that is installed, as Quorate's workers do."""
    runner = asyncio.run
    with contextlib.suppress(ImportError):
        runner = importlib.import_module("uvloop").run
    return runner(main)
