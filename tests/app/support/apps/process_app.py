"""Tasks that run in child processes. As a script, it runs one of them beside an embedded node."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import quorate.aio
import quorate.app as q

app = q.App("children")
log = q.logger("children")
TWICE = q.Retry(attempts=2, pause=0)
wrapped: list[str] = []


@app.error
class TooLarge(Exception):
    def __init__(self, width: int) -> None:
        super().__init__(f"{width} pixels")
        self.width = width


@app.thread_middleware
def note(call: q.CallInfo, proceed: Callable[[], Any]) -> Any:
    wrapped.append(f"{call.kind} {call.component} {call.key}")
    return proceed()


@app.task(process=True)
def describe(mark: str, /) -> tuple[int, str, int, str]:
    log.info("hello, %s", mark, extra={"size": 3})
    logging.getLogger("children").debug("hidden")
    return os.getpid(), q.step_id(), q.attempt(), wrapped[-1]


@app.task(process=True)
async def double(number: int) -> int:
    await asyncio.sleep(0)
    return 2 * number


@app.task(process=True, retry=TWICE)
def fail(how: str, path: str = "") -> int:
    """Fail in the first attempt, and return the number of the next one."""
    if q.attempt() > 1:
        return q.attempt()
    if how == "segmentation fault":
        log.warning("last words")
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)
    elif how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "memory":
        before = resource.getrlimit(resource.RLIMIT_AS)
        resource.setrlimit(resource.RLIMIT_AS, (1, before[1]))
        try:
            bytearray(1 << 33)  # free-threaded Python has reserved a gigabyte of addresses in advance
        finally:
            resource.setrlimit(resource.RLIMIT_AS, before)
    elif how == "exit":
        sys.exit(3)
    elif how == "fork":
        return os.waitstatus_to_exitcode(os.waitpid(os.fork() or sys.exit(7), 0)[1])
    elif how == "program":
        subprocess.run(["sh", "-c", 'sleep 600 & echo $! > "$0"; exit 1', path], check=True)
    elif how == "declared":
        raise TooLarge(9000)
    elif how == "give up":
        raise q.GiveUp("it is no image")
    elif how == "later" and not Path(path).exists():
        Path(path).touch()
        raise q.RetryAfter(0)
    elif how == "unstorable":
        return object()  # type: ignore[return-value]
    elif how == "call":
        try:
            q.wait(double.execute(1))
        except quorate.ConfigError as error:
            raise q.GiveUp(str(error)) from None
    return q.attempt()


def hold_gil(path: str) -> None:
    """Publish the id of this process, and sleep in compiled code that keeps the GIL."""
    Path(f"{path}.new").write_text(str(os.getpid()))
    os.replace(f"{path}.new", path)
    ctypes.PyDLL(None).sleep(600)


@app.task(process=True, timeout=600, grace=0.1)
def hang(path: str) -> None:
    hold_gil(path)


@app.task(process=True, timeout=0.2, grace=0.1, retry=q.Retry(attempts=1))
def hang_briefly(path: str) -> None:
    hold_gil(path)


@app.task(process=True, retry=q.Retry(attempts=100, pause=0))
def echo(data: bytes) -> bytes:
    return data


@app.task(process=True, grace=10)
def run_program(path: str, has_handler: bool = False) -> None:
    """Wait for a program whose own child publishes its id, and write down what has ended the wait."""
    if has_handler:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        subprocess.run(["sh", "-c", 'sleep 600 & echo $! > "$0.new"; mv "$0.new" "$0"; wait', path], check=True)
    finally:
        Path(f"{path}.end").write_text(type(sys.exc_info()[1]).__name__)


async def main(path: str) -> None:
    async with quorate.aio.local() as client, app.run(client, processes=2):
        await run_program.start(f"{path}.program")
        while not Path(f"{path}.program").exists():
            await asyncio.sleep(0.01)
        if not os.fork():  # it outlives the worker, until the test closes standard input
            os._exit(len(os.read(0, 1)))
        await hang.execute(path)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
