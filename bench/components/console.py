"""The cost of the console: its pages with a thousand keys and with a million, and its meter in a worker.

    python -m bench console [--keys N]
    python -m bench console --waiting N [--on postgres]

Two clusters run side by side, and their pages are fetched in turns. Every key has a value and a reminder.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import subprocess
import sys
import time

import httpx

import quorate
import quorate.app as q
from common.processes import BENCH
from components import console_queues
from quorate.app.core._core import slot_of
from quorate.app.stats.traffic import Meter
from quorate.cli.processes.console import console_process
from quorate.testing import ProcessCluster

PAGES = ("/", "/app", "/component", "/component?search=0000500", "/jobs", "/coordination?prefix=.quorate/app/b/state/")
ROUNDS = 100
SLOTS = 256

app = q.App("b")


@app.sharded(slots=SLOTS)
class Cart(q.Component[str]):
    @q.read
    async def nothing(self) -> None:
        pass


@app.every(3600)
async def hourly() -> None:
    pass


def start(stack: contextlib.ExitStack, keys: int) -> httpx.Client:
    """Start a node, a worker and a console, and return a client of the console."""
    url = stack.enter_context(ProcessCluster(1, durability="memory")).url
    command = [sys.executable, "-m", "quorate", "app", "run", "components.console:app", f"--url={url}"]
    stack.callback(stack.enter_context(subprocess.Popen(command, cwd=BENCH)).kill)
    with app.connect_sync(url) as running:
        running.call(Cart.at("", timeout=60).nothing())
    link = stack.enter_context(console_process(url))
    with quorate.connect(url, timeout=60) as cluster:
        client = cluster.namespace(".quorate/app/b/")
        for first in range(0, keys, 1000):
            names = [b"%07d" % number for number in range(first, first + 1000)]
            client.put_many({b"state/Cart/" + name: b"\x93\x01\x91\x05\x90" for name in names})
            client.put_many({b"reminders/Cart/%d/due/%b" % (slot_of(name, SLOTS), name): b"4e9" for name in names})
    http = stack.enter_context(httpx.Client(base_url=link.partition("?")[0], trust_env=False, timeout=60))
    http.get(link)
    page = http.get("/component?search=00005").text
    assert "0000500" in page, page
    return http


async def measure_meter() -> None:
    """Print the processor time of an empty call inside a worker, with and without the console's meter."""
    async with quorate.aio.local() as client, app.run(client) as running:
        meter, cart = Meter(running.runtime), Cart.at("")
        times: tuple[list[float], list[float]] = ([], [])
        for turn in range(ROUNDS):
            (meter.report if turn % 2 else meter.stop)()
            start = time.process_time()
            for _ in range(1000):
                await cart.nothing()
            times[turn % 2].append((time.process_time() - start) * 1000)
        print(f"an empty call: {statistics.median(times[0]):.1f} µs, watched {statistics.median(times[1]):.1f} µs")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--waiting", type=int, help="measure only the figures of queues, with this many tasks")
    parser.add_argument("--on", choices=("nodes", "postgres"), default="nodes", help="the service for --waiting")
    options = parser.parse_args()
    if options.waiting is not None:
        asyncio.run(console_queues.measure(options.on, options.waiting))
        return
    keys = options.keys
    with contextlib.ExitStack() as stack:
        consoles = [start(stack, 1000), start(stack, keys)]
        print(f"{'median ms with keys:':45}{1000:10,}{keys:10,}  ratio")
        for page in PAGES:
            rounds = [[http.get(page).raise_for_status().elapsed for http in consoles] for _ in range(ROUNDS)]
            few, many = (statistics.median(times).total_seconds() * 1000 for times in zip(*rounds, strict=True))
            print(f"{page:45}{few:10.1f}{many:10.1f}{many / few:7.2f}")
    asyncio.run(measure_meter())
