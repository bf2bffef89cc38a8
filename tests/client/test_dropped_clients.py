"""A client that is dropped without close() releases its descriptors and threads, as a file does.

Each case has its own process, because the threads and descriptors that other tests leave behind come and go.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

import quorate

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="descriptors and threads are listed in /proc")

PROGRAM = """
import asyncio, contextlib, gc, os, pathlib, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import quorate, quorate.aio

def resources():
    gc.collect()
    found = set(threading.enumerate())
    for path in pathlib.Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # it has just been closed
            found.add((path.name, os.readlink(path)))
    for path in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # it has just ended
            found.add((path.name, (path / "comm").read_text()))
    return found

def connect():
    return quorate.local() if url == "local" else quorate.connect(url)

def use_lock(client):
    with client.lock("lock"):
        pass

def use_queue(client):
    jobs = client.queue("jobs")
    jobs.put(b"1")
    jobs.get().ack()

async def use_asyncio():
    client = await quorate.aio.connect(url)
    await client.put("k", b"v")
    async with client.lock("lock"):
        pass

USES = {
    "put": lambda: connect().put("k", b"v"),
    "lock": lambda: use_lock(connect()),
    "queue": lambda: use_queue(connect()),
    "callback": lambda: ((client := connect()).on_state(print), client.get("k")),
    "watch": lambda: connect().watch("k").next(0.01),
    "session": lambda: connect().session().close(),
    "ring": lambda: connect().ring("ring"),
    "group": lambda: connect().group("workers").join("forgotten").leave(),
    "asyncio": lambda: loop.run_until_complete(use_asyncio()),
}

url, *uses = sys.argv[1:]
loop = asyncio.new_event_loop()
loop.set_default_executor(ThreadPoolExecutor(1))  # a larger pool may add a thread at any time, and keeps it
loop.run_until_complete(asyncio.to_thread(int))
before = resources()
for use in 3 * uses:
    USES[use]()
deadline = time.monotonic() + 60
while left := resources() - before:
    assert time.monotonic() < deadline, left
    loop.run_until_complete(asyncio.sleep(0.02))
"""


def check_dropped_clients(url: str, *uses: str) -> None:
    """Drop a client after each of these ``USES``, and wait until nothing is left. The URL may be "local"."""
    subprocess.run([sys.executable, "-c", PROGRAM, url, *uses], timeout=200, check=True)


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node:
        node.wait_ready(30)
        yield f"quorate://{node.address}?timeout=20"


@pytest.mark.parametrize("use", ["put", "lock", "queue", "callback", "watch", "session", "ring", "group"])
@pytest.mark.parametrize("kind", ["remote", "local"])
def test_dropped_client_is_collected(url: str, kind: str, use: str) -> None:
    check_dropped_clients(url if kind == "remote" else "local", use)


def test_dropped_asyncio_client_is_collected_while_its_loop_is_open(url: str) -> None:
    check_dropped_clients(url, "asyncio")
