"""Tasks and steps that note their attempts in the folder PATIENT_FOLDER, and run until a file there releases them.

The name of an attempt begins with that of its file, as in ``outage-thread-7``.
"""

import asyncio
import ctypes
import functools
import os
import time
from pathlib import Path

import quorate.app as q

POLL_SECONDS = 0.1

if "PATIENT_LEASE" in os.environ:  # only in workers, whose commands have no such option
    q.App.run = functools.partialmethod(q.App.run, ttl=float(os.environ["PATIENT_LEASE"]))

app = q.App("patient")
work, idle = app.queue("work", concurrency=32), app.queue("idle", concurrency=1)


def note(event, name):
    with Path(os.environ["PATIENT_FOLDER"], "events").open("a", encoding="utf-8") as file:
        file.write(f"{event} {name} {os.environ['PATIENT_WORKER']}\n")


def is_released(name):
    return Path(os.environ["PATIENT_FOLDER"], name.partition("-")[0]).exists()


def block(name):
    note("began", name)
    while not is_released(name):
        time.sleep(POLL_SECONDS)
    note("ended", name)
    return name


async def wait(name):
    note("began", name)
    try:
        while not is_released(name):
            await asyncio.sleep(POLL_SECONDS)
    except asyncio.CancelledError:
        note("interrupted", name)
        raise
    note("ended", name)
    return name


@app.task(queue=work)
async def on_loop(name: str) -> str:
    return await wait(name)


@app.task(queue=work)
def in_thread(name: str) -> str:
    return block(name)


@app.task(queue=work, process=True)
def in_child(name: str) -> str:
    return block(name)


@app.task(queue=work, retry=q.Retry(attempts=1))
def hold_gil(name: str) -> str:
    """Hold the GIL until the test writes to a pipe. Unlike a computation, this takes equally long on any machine."""
    with Path(os.environ["PATIENT_FOLDER"], "pipe").open("r+b", buffering=0) as pipe:
        note("began", name)
        ctypes.PyDLL(None).read(pipe.fileno(), ctypes.create_string_buffer(1), ctypes.c_size_t(1))
    note("ended", name)
    return name


@app.workflow(slots=4)
class LoopStep(q.Workflow[str, str]):
    words = q.Output(str)

    async def run(self, name: str) -> str:
        return await self.speak(name)

    @q.step(timeout=600)
    async def speak(self, name: str) -> str:
        await self.words.emit("before")
        await wait(name)
        await self.words.emit("after")
        return name


@app.workflow(slots=4)
class ThreadStep(q.Workflow[str, str]):
    words = q.Output(str)

    async def run(self, name: str) -> str:
        return await self.speak(name)

    @q.step(timeout=600)
    def speak(self, name: str) -> str:
        q.wait(self.words.emit("before"))
        block(name)
        q.wait(self.words.emit("after"))
        return name
