"""What the systems share: their interface, their processes, and the step in which a worker is killed."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from quorate._process.system import die_with_parent
from quorate.testing.processes import reserve_port

BENCH = Path(__file__).parents[2]
PATIENCE = 120.0
RETENTION = "BENCH_RETENTION"
"""The environment variable with the seconds for which ended runs are kept, unless it is empty."""
LIMITED, PARENTS = "limited", "parents"
"""The workloads in which a run has a limit that never binds, and in which a parent waits for CHILDREN runs."""
CHILDREN = 10

Run = Callable[[int], Awaitable[int]]
"""Starts a run with a new id and so many steps, each of which adds one, and waits for its result."""


async def _no_workloads() -> dict[str, list[Run]]:
    return {}


class System(NamedTuple):
    name: str
    syncs: str
    """What reaches how many disks before a run goes on."""
    styles: dict[str, Run]
    hold: Callable[[list[str]], Awaitable[None]]
    """Starts a run with ``held_step`` for each path, in other processes."""
    recovery: str
    after_kill: Callable[[], object] = lambda: None
    count_keys: Callable[[], Awaitable[int]] | None = None
    workloads: Callable[[], Awaitable[dict[str, list[Run]]]] = _no_workloads
    """Prepares the further workloads that the system has, and returns the styles of each."""
    erases: bool = False


async def held_step(path: str, heartbeat: Callable[[], None] = lambda: None) -> None:
    """The first attempt writes its process id and never ends. The second one writes the time."""
    if os.path.exists(path):
        _publish(f"{path}.again", time.monotonic())
        return
    _publish(path, os.getpid())
    while True:
        heartbeat()
        await asyncio.sleep(0.2)


def _publish(path: str, number: float) -> None:
    Path(f"{path}.new").write_text(str(number))
    os.replace(f"{path}.new", path)


def free_port() -> int:
    with reserve_port() as reserved:
        return int(reserved.getsockname()[1])


@contextlib.contextmanager
def process(*command: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in a process group of its own, which is killed at the end."""
    with subprocess.Popen(
        command, cwd=BENCH, env=os.environ | environment, stdout=subprocess.DEVNULL, start_new_session=True,
        preexec_fn=functools.partial(die_with_parent, os.getpid()),
    ) as child:  # fmt: skip
        try:
            yield child
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, 9)


def python(*arguments: str, **environment: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    return process(sys.executable, "-m", *arguments, **environment)


async def when_ready[T](request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request until a server that is starting answers it."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        with contextlib.suppress(Exception):
            return await request()
        await asyncio.sleep(0.2)
    return await request()


async def until(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"a condition has not come true within {PATIENCE:g} s")
        await asyncio.sleep(0.01)
