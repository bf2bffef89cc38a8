"""The delay that an embedded node adds to the event loop of its process: `python -m bench host-loop`.

An event loop sleeps for a millisecond at a time and records how late it wakes. It does so in four setups: alone; while
three nodes in other processes commit 10,000 puts a second; while it embeds their leader; and while it embeds the leader
and sends the puts itself. The second setup shows the cost of sharing the processors, and the difference from it is the
cost of embedding. `gil.py` includes this benchmark. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from typing import Any

import quorate
from common.nodes import asyncio_client, free_addresses
from common.output import machine, table
from common.processes import MAIN, TIMEOUT, child, receive, send
from common.workloads import p99
from quorate.client._client import NativeClient, load
from quorate.store import commands

COMMAND = (MAIN, "host-loop")
PUTS_PER_SECOND = 10_000
BURST = 20
"""Puts that are sent together, every two milliseconds."""
VALUE = bytes(90)
ALONE, ELSEWHERE, EMBEDDED, OWN = (
    "no node",
    "three nodes elsewhere",
    "embeds the leader",
    "embeds the leader, puts itself",
)


async def lateness(seconds: float) -> list[float]:
    late: list[float] = []
    end = time.perf_counter() + seconds
    while (start := time.perf_counter()) < end:
        await asyncio.sleep(0.001)
        late.append(time.perf_counter() - start - 0.001)
    return late


async def put_in_bursts(node: quorate.Node, stop: asyncio.Event) -> int:
    """Put from this event loop in small bursts, without waiting for earlier ones. Return the number of puts."""
    waiting: set[asyncio.Task[Any]] = set()
    done, due = 0, time.perf_counter()
    async with asyncio_client(node) as client:
        while not stop.is_set():
            for number in range(BURST):
                task = asyncio.ensure_future(client.put(f"key-{number}", VALUE))
                waiting.add(task)
                task.add_done_callback(waiting.discard)
            done += BURST
            due = max(due + BURST / PUTS_PER_SECOND, time.perf_counter() - 0.05)
            await asyncio.sleep(max(due - time.perf_counter(), 0.0))
        await asyncio.gather(*waiting)
    return done


async def measure_loop(seconds: float, node: quorate.Node | None, own: bool) -> dict[str, float]:
    stop = asyncio.Event()
    start = time.perf_counter()
    puts = None
    if own:
        assert node is not None
        puts = asyncio.ensure_future(put_in_bursts(node, stop))
    late = sorted(await lateness(seconds))
    stop.set()
    rate = await puts / (time.perf_counter() - start) if puts is not None else 0.0
    return {"p50": statistics.median(late), "p99": p99(late), "max": late[-1], "rate": rate}


def host(members: str, name: str, folder: str) -> None:
    """Run the event loop under test. With a name, also embed that member."""
    with ExitStack() as stack:
        node = None
        if name:
            node = stack.enter_context(quorate.Node(name, members=json.loads(members), data_dir=f"{folder}/{name}"))
            node.wait_ready(TIMEOUT)
            node.client().transfer_leadership(name, timeout=TIMEOUT)
        print(json.dumps("ready"), flush=True)
        for line in sys.stdin:
            request = json.loads(line)
            print(json.dumps(asyncio.run(measure_loop(request["seconds"], node, request["own"]))), flush=True)


def generate(addresses: str) -> None:
    """Send 10,000 puts a second from native code until the standard input ends. Then print the actual rate."""
    encoded = [commands.put(f"key-{number}", VALUE) for number in range(1000)]
    input_ended = threading.Event()

    def wait_for_end() -> None:
        sys.stdin.read()
        input_ended.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    with NativeClient(addresses.split(",")) as remote:
        remote.wait_connected(TIMEOUT)
        load(remote, encoded, count=1000, window=64, timeout=TIMEOUT)
        print(json.dumps("ready"), flush=True)
        done, start = 0, time.perf_counter()
        due = start
        while not input_ended.is_set():
            load(remote, encoded, count=BURST, window=BURST, timeout=TIMEOUT)
            done += BURST
            due = max(due + BURST / PUTS_PER_SECOND, time.perf_counter() - 0.05)
            time.sleep(max(due - time.perf_counter(), 0.0))
        print(json.dumps(done / (time.perf_counter() - start)), flush=True)


def follow(members: str, name: str, folder: str) -> None:
    with quorate.Node(name, members=json.loads(members), data_dir=f"{folder}/{name}"):
        sys.stdin.read()


def turn(setup: str, seconds: float, directory: str | None) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="bench-loop-", dir=directory or ".") as folder, ExitStack() as stack:
        members = free_addresses()
        encoded = json.dumps(members)
        embedded = setup in (EMBEDDED, OWN)
        for name in () if setup == ALONE else "bc" if embedded else "abc":
            stack.enter_context(child([*COMMAND, "--follow", encoded, name, folder]))
        host_process = stack.enter_context(child([*COMMAND, "--host", encoded, "a" if embedded else "", folder]))
        receive(host_process)
        generator = None
        if setup in (ELSEWHERE, EMBEDDED):
            generator = stack.enter_context(child([*COMMAND, "--generate", ",".join(members.values())]))
            receive(generator)
        send(host_process, {"seconds": seconds, "own": setup == OWN})
        results: dict[str, float] = receive(host_process)
        if generator is not None:
            assert generator.stdin is not None
            generator.stdin.close()
            results["rate"] = receive(generator)
    return results


def measure(rounds: int, seconds: float, directory: str | None) -> list[dict[str, Any]]:
    rounds_by_setup: dict[str, list[dict[str, float]]] = {setup: [] for setup in (ALONE, ELSEWHERE, EMBEDDED, OWN)}
    for _ in range(rounds):
        for setup, runs in rounds_by_setup.items():
            runs.append(turn(setup, seconds, directory))
    return [
        {"way": setup, **{name: statistics.median(run[name] for run in runs) for name in runs[0]}}
        for setup, runs in rounds_by_setup.items()
    ]


def render(rows: list[dict[str, Any]]) -> str:
    by_setup = {row["way"]: row for row in rows}
    base = by_setup[ELSEWHERE]["p99"]
    body = []
    for row in rows:
        added = f"{(row['p99'] - base) * 1e3:+.2f}" if row["way"] in (EMBEDDED, OWN) else ""
        times = (f"{row[name] * 1e3:.2f}" for name in ("p50", "p99", "max"))
        body.append([row["way"], f"{row['rate']:,.0f}", *times, added])
    head = ["the host", "puts/s", "late p50, ms", "p99, ms", "max, ms", "p99 added by embedding, ms"]
    return "\n".join(
        [
            "Delay of the host's event loop, which wakes every millisecond:",
            "",
            table(head, body),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    for hidden, count in (("--host", 3), ("--follow", 3), ("--generate", 1)):
        parser.add_argument(hidden, nargs=count, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        host(*options.host)
    elif options.follow:
        follow(*options.follow)
    elif options.generate:
        generate(*options.generate)
    else:
        where = machine(options.dir or ".")
        rows = measure(options.rounds, options.seconds, options.dir)
        print(json.dumps({"machine": where, "rows": rows}) if options.json else f"{where}\n\n{render(rows)}")
