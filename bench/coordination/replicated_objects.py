"""Replicated objects, next to puts and to PySyncObj: `python -m bench replicated`.

Three processes each run a node that syncs its log, and a replica. Commands and puts come from the leader's process. A
command sets one of 1,000 keys of a dictionary to 100 bytes. PySyncObj does the same in three processes, tuned for
throughput and without a journal. Its figure is left out unless it is installed. Rates have 1,024 commands outstanding.
Needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import statistics
import sys
import tempfile
import threading
import time
import timeit
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

import quorate
from common.nodes import FOLLOWER, LEADER, asyncio_client, free_addresses
from common.output import machine, spread, table
from common.processes import MAIN, TIMEOUT, child, receive, resident_bytes, send
from common.workloads import KEYS, VALUE, flood_with_callbacks, flood_with_tasks, key

WINDOW = 1024
NAMES = [key(number) for number in range(KEYS)]


@dataclass
class Table:
    values: dict[str, bytes] = field(default_factory=dict)

    @quorate.command
    def set(self, name: str, value: bytes) -> None:
        self.values[name] = value


@contextmanager
def quorate_member(name: str, addresses: dict[str, str], folder: str) -> Iterator[quorate.Node]:
    config = LEADER if name == "a" else FOLLOWER
    with quorate.Node(name, members=addresses, data_dir=f"{folder}/{name}", config=config) as node:
        node.wait_ready(TIMEOUT)
        yield node


@contextmanager
def pysyncobj_member(name: str, addresses: dict[str, str]) -> Iterator[Any]:
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplDict

    patience = {} if name == "a" else {"raftMinTimeout": 20, "raftMaxTimeout": 30, "connectionTimeout": 30}
    settings = SyncObjConf(autoTickPeriod=0.001, appendEntriesPeriod=0.001, connectionRetryTime=0.1, **patience)
    values, others = ReplDict(), [address for other, address in addresses.items() if other != name]
    node = SyncObj(addresses[name], others, consumers=[values], conf=settings)
    try:
        yield values
    finally:
        node.destroy_synchronous()


def serve(name: str, addresses: dict[str, str], folder: str | None) -> None:
    """Be a follower. Answer each line of input, for Quorate after catching up."""
    if folder is None:
        with pysyncobj_member(name, addresses):
            for _ in sys.stdin:
                print(0, flush=True)
        return
    with quorate_member(name, addresses, folder) as node, node.client() as client:
        replica = client.replicated("table", Table, timeout=TIMEOUT)
        for _ in sys.stdin:
            with replica.read(consistency="linearizable"):
                print(replica.index, flush=True)


def start_followers(stack: ExitStack, addresses: dict[str, str], folder: str | None) -> Callable[[], None]:
    """Start the other two processes, and return a function that waits for them."""
    commands = [[MAIN, "replicated", "--member", json.dumps([name, addresses, folder])] for name in "bc"]
    processes = [stack.enter_context(child(command)) for command in commands]

    def wait() -> None:
        for process in processes:
            send(process, None)
            receive(process)

    return wait


def pysyncobj_rate(seconds: float) -> float:
    with ExitStack() as stack:
        addresses = free_addresses()
        start_followers(stack, addresses, None)()
        values = stack.enter_context(pysyncobj_member("a", addresses))
        values.set(NAMES[0], VALUE, sync=True, timeout=TIMEOUT)
        samples = flood_with_callbacks(
            lambda name, value, on_reply: values.set(name, value, callback=lambda *_: on_reply()), WINDOW, seconds
        )
        return len(samples.times) / samples.elapsed


def flood(replica: quorate.Replica[Table], names: list[str], count: int, value: bytes) -> float:
    """Keep WINDOW commands outstanding from one thread, and return their rate."""
    futures: deque[Any] = deque()
    start = time.perf_counter()
    for number in range(count):
        if len(futures) == WINDOW:
            futures.popleft().result()
        futures.append(replica.submit(Table.set, names[number % len(names)], value))
    for future in futures:
        future.result()
    return count / (time.perf_counter() - start)


async def median_times(seconds: float, *operations: Callable[[], Any]) -> list[float]:
    """Let operations take turns in runs of 50, and return the median microseconds of each."""
    times: list[list[float]] = [[] for _ in operations]
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        for operation, own in zip(operations, times, strict=True):
            for _ in range(50):
                start = time.perf_counter()
                if hasattr(result := operation(), "__await__"):
                    await result
                own.append(time.perf_counter() - start)
    return [statistics.median(own) * 1e6 for own in times]


class Pair(NamedTuple):
    """One round's figure of a replicated object, and that of its yardstick, which is 0 if that is not installed."""

    title: str
    ours: float
    other: float = 0.0
    yardstick: str = ""
    form: str = ",.0f"


def row(rounds: Sequence[Pair]) -> list[str]:
    ours = spread((pair.ours for pair in rounds), rounds[0].form)
    others = spread(pair.other for pair in rounds if pair.other)
    return [rounds[0].title, ours, f"{rounds[0].yardstick}: {others}" if rounds[0].other else ""]


async def call_and_read(face: str, client: Any, replica: Any, seconds: float) -> list[Pair]:
    call, put = await median_times(
        seconds, lambda: replica.call(Table.set, NAMES[0], VALUE), lambda: client.put(NAMES[0], VALUE)
    )
    names = {"replica": replica, "lock": threading.Lock()}
    read, lock = (
        min(timeit.repeat(f"with {manager}: pass", globals=names, number=10_000, repeat=50)) * 1e5
        for manager in ("replica.read()", "lock")
    )
    return [
        Pair(f"time of one command over that of a put, {face}", call / put, form=".1f"),
        Pair(f"`replica.read()`, {face}, ns", read, lock, "`threading.Lock`"),
    ]


async def measure_faces(node: quorate.Node, seconds: float, peer: float, wait: Callable[[], None]) -> list[Pair]:
    async with asyncio_client(node) as client, client.replicated("table", Table, timeout=TIMEOUT) as replica:
        rows = await call_and_read("asyncio", client, replica, seconds)
        samples = await flood_with_tasks(lambda name, value: replica.call(Table.set, name, value), WINDOW, seconds)
        rows.append(Pair("commands/s, asyncio", len(samples.times) / samples.elapsed, peer, "PySyncObj"))
    wait()
    with node.client() as threads, threads.replicated("table", Table, timeout=TIMEOUT) as twin:
        rows += await call_and_read("threads", threads, twin, seconds)
        rate = flood(twin, NAMES, len(samples.times), VALUE)
        return [*rows, Pair("commands/s, threads", rate, peer, "PySyncObj")]


def measure_load(client: quorate.Client, entries: int, rounds: int) -> list[str]:
    """Time a new replica, which reads a snapshot and whatever log the commands have left after it."""
    with client.replicated("large", Table, timeout=TIMEOUT) as replica:
        flood(replica, [f"key-{number}" for number in range(entries)], entries, bytes(8))
        with replica.read() as state:
            data = msgspec.msgpack.encode(state)
    pairs = []
    for _ in range(rounds):
        start = time.perf_counter()
        with client.replicated("large", Table, timeout=TIMEOUT):
            loaded = time.perf_counter()
            decoded = msgspec.msgpack.decode(data, type=Table)
            load_ms, decode_ms = 1e3 * (loaded - start), 1e3 * (time.perf_counter() - loaded)
        pairs.append(Pair(f"a new replica of {entries:,} entries, ms", load_ms, decode_ms, "decoding them"))
        del decoded
    return row(pairs)


def measure_growth(client: quorate.Client, commands: int) -> list[list[str]]:
    rows = []
    with client.replicated("table", Table, timeout=TIMEOUT) as replica:
        for part in range(1, 11):
            rate = flood(replica, NAMES, commands // 10, bytes(8))
            memory = f"{resident_bytes(os.getpid()) >> 20} MiB"
            rows.append([f"{part * (commands // 10):,}", f"{rate:,.0f}/s", memory, f"{client.count():,}"])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each latency and rate (default: 2)")
    parser.add_argument("--entries", type=int, default=1_000_000, help="of the large state (default: a million)")
    parser.add_argument("--commands", type=int, default=10_000_000, help="of the long run; 0 skips it")
    parser.add_argument("--dir", help="a folder on the disk for the logs (default: that of temporary files)")
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        serve(*options.member)
        return

    print(machine(options.dir), end="\n\n", flush=True)
    has_peer = importlib.util.find_spec("pysyncobj")
    peer_rates = [pysyncobj_rate(options.seconds) if has_peer else 0.0 for _ in range(options.rounds)]
    with tempfile.TemporaryDirectory(dir=options.dir) as folder, ExitStack() as stack:
        addresses = free_addresses()
        wait = start_followers(stack, addresses, folder)
        node = stack.enter_context(quorate_member("a", addresses, folder))
        client = stack.enter_context(node.client())
        wait()
        client.transfer_leadership("a")
        rounds = [asyncio.run(measure_faces(node, options.seconds, rate, wait)) for rate in peer_rates]
        rows = [row(pairs) for pairs in zip(*rounds, strict=True)]
        growth = measure_growth(client, options.commands) if options.commands else []
        wait()
        rows.append(measure_load(client, options.entries, options.rounds))
    print(table(["", "replicated object", "next to"], rows), end="\n\n")
    if growth:
        print(table(["commands with 8 bytes", "rate", "memory of the leader's process", "keys"], growth))
