"""How costs grow with the size of a cluster and of its data: `python -m bench growth`.

Each measurement varies one size: clients, members, value size, keys, watches, waiters of a lock, items of a queue,
members of a group, or the nodes and weights of a ring. All of them take about five minutes, and `--only NAME` runs one.
The nodes are separate processes on one disk. Prints Markdown, or JSON with --json; --out writes both, and a plot.

The columns are medians. "CPU" is the leader's processor time for one operation, and "memory" is its resident memory.
Groups and rings live in the client, so their figures are the client's.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import random
import string
import sys
import tempfile
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import quorate
import quorate.aio
from common.nodes import free_addresses, start_nodes, url_of
from common.output import machine, pyplot, save_plot, table
from common.processes import MAIN, TIMEOUT, child, processor_seconds, receive, resident_bytes, send
from quorate.client._client import NativeClient, load
from quorate.config import RaftConfig
from quorate.engine.messages import Kind, key_query, watch_request
from quorate.recipes.group_view import encode_member
from quorate.ring import Ring
from quorate.store import commands

LEADER = RaftConfig(election_timeout_min_ms=1000, election_timeout_max_ms=1400)
"""Longer timeouts than usual, so that thousands of clients on the same two cores cause no election."""
CLIENTS_PER_PROCESS = 1000
"""Each client has a thread and some file descriptors."""
OUTSTANDING = 16
"""Outstanding puts of one process. Thousands at once would only measure how the kernel switches threads."""

Figures = dict[str, float]
"""The figures at one size: "size", and the columns that apply."""

COLUMNS = {
    "p50_us": "p50, µs",
    "rate": "per second",
    "cpu_us": "CPU, µs",
    "mib": "memory, MiB",
}


class Cluster:
    """Nodes on this machine, of which the first leads."""

    def __init__(self, folder: str, stack: ExitStack, members: int = 3) -> None:
        home = stack.enter_context(tempfile.TemporaryDirectory(dir=folder))
        addresses = free_addresses(members)
        self.leader = start_nodes(stack, addresses, home, leader=LEADER)[0].pid
        self.addresses = list(addresses.values())
        self.url = url_of(addresses)
        self.engine = stack.enter_context(NativeClient(self.addresses))
        self.engine.wait_connected(TIMEOUT)
        load(self.engine, [commands.put("warm", b"")], count=1000, window=16, timeout=TIMEOUT)

    def put(self, key: str, value: bytes) -> None:
        self.engine.propose(commands.put(key, value), TIMEOUT).wait()

    def wait_idle(self) -> None:
        """Wait until the leader has finished its background work, such as a snapshot."""
        for _ in range(60):
            before = processor_seconds(self.leader)
            time.sleep(0.5)
            if processor_seconds(self.leader) - before < 0.05:
                return

    @contextmanager
    def figures(self, row: Figures, count: Callable[[], int]) -> Iterator[None]:
        """Add the rate of the block's operations to a row, and what they cost the leader."""
        cpu, start = processor_seconds(self.leader), time.perf_counter()
        yield
        row["rate"] = count() / (time.perf_counter() - start)
        row["cpu_us"] = (processor_seconds(self.leader) - cpu) / count() * 1e6
        row["mib"] = resident_bytes(self.leader) / 2**20

    def timed(self, size: float, work: Callable[[], object], seconds: float) -> Figures:
        """Repeat an operation until the time is up."""
        row: Figures = {"size": size}
        times: list[float] = []
        end = time.perf_counter() + seconds
        with self.figures(row, lambda: len(times)):
            while not times or time.perf_counter() < end:
                start = time.perf_counter()
                work()
                times.append(time.perf_counter() - start)
        return {**row, "p50_us": median(times) * 1e6}


# Clients and members


def serve_clients(addresses: list[str]) -> None:
    """Run many clients. Each line of the input opens more of them, or makes all of them put for some seconds."""
    with ExitStack() as stack:
        sessions: list[Any] = []
        for line in sys.stdin:
            command, number = json.loads(line)
            if command == "open":
                for _ in range(number):  # one at a time, to spare the machine
                    sessions.append(
                        stack.enter_context(NativeClient(addresses)).client_session(TIMEOUT, timeout=TIMEOUT)
                    )
                    sessions[-1].opening.wait(TIMEOUT)
                print(json.dumps(len(sessions)), flush=True)
                continue
            put = commands.put(f"clients/{os.getpid()}", bytes(100))
            waiting: deque[tuple[float, Any]] = deque()
            times = []
            end = time.perf_counter() + number
            for session in itertools.cycle(sessions):
                if len(waiting) == min(len(sessions), OUTSTANDING) or time.perf_counter() > end:
                    sent, pending = waiting.popleft()
                    pending.wait()
                    times.append(time.perf_counter() - sent)
                if time.perf_counter() < end:
                    waiting.append((time.perf_counter(), session.submit(put, TIMEOUT)))
                elif not waiting:
                    break
            times.sort()
            print(json.dumps({"count": len(times), "times": times[:: len(times) // 1000 + 1]}), flush=True)


def clients(folder: str, stack: ExitStack) -> Iterator[Figures]:
    cluster = Cluster(folder, stack)
    processes: list[Any] = []
    opened = 0
    for size in (1, 10, 100, 1000, 3000):
        while opened < size:
            if opened == CLIENTS_PER_PROCESS * len(processes):
                processes.append(stack.enter_context(child([MAIN, "growth", "--clients", *cluster.addresses])))
            more = min(size, CLIENTS_PER_PROCESS * len(processes)) - opened
            send(processes[-1], ["open", more])
            receive(processes[-1])
            opened += more
        row: Figures = {"size": size}
        replies: list[Any] = []

        def count(replies: list[Any] = replies) -> int:
            return sum(reply["count"] for reply in replies)

        with cluster.figures(row, count):
            for process in processes:
                send(process, ["put", 2.0])
            replies += map(receive, processes)
        yield {**row, "p50_us": median([seconds for reply in replies for seconds in reply["times"]]) * 1e6}


def members(folder: str, stack: ExitStack) -> Iterator[Figures]:
    for size in (1, 3, 5, 7):
        with ExitStack() as cluster_stack:
            cluster = Cluster(folder, cluster_stack, size)
            row = cluster.timed(size, partial(cluster.put, "k", bytes(100)), 1.5)
            encoded = [commands.put(f"key-{number}", bytes(100)) for number in range(1000)]
            row["rate"] = load(cluster.engine, encoded, count=100_000, window=256, timeout=TIMEOUT)["rate"]
            yield row


# Stored data


def value_size(folder: str, stack: ExitStack) -> Iterator[Figures]:
    cluster = Cluster(folder, stack)
    for size in (100, 1000, 10_000, 100_000, 1_000_000):
        yield cluster.timed(size, partial(cluster.put, "k", bytes(size)), 1.5)


def keys(folder: str, stack: ExitStack) -> Iterator[Figures]:
    cluster = Cluster(folder, stack, members=1)
    stored = 0
    for size in (1000, 10_000, 100_000, 1_000_000, 3_000_000):
        while stored < size:
            last = min(size, stored + 250_000)
            encoded = [
                commands.transaction(
                    [], [commands.do_put(f"key/{at:010}", bytes(100)) for at in range(first, first + 100)]
                )
                for first in range(stored, last, 100)
            ]
            done = load(cluster.engine, encoded, count=len(encoded), window=64, timeout=TIMEOUT)
            assert not sum(done["failed"].values()), done
            stored = last
        cluster.wait_idle()

        def put(size: int = size) -> None:
            cluster.put(f"key/{random.randrange(size):010}", bytes(100))

        yield cluster.timed(size, put, 1.5)


# Watches, locks and queues


def watches(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """Each watch has its own key. An operation lasts from a put until the watch reports it."""
    cluster = Cluster(folder, stack)
    waiting: list[Any] = []

    def watch(number: int, after: int) -> Any:
        key = f"watched/{number}".encode()
        return cluster.engine.ask(Kind.WATCH, watch_request(key, key + b"\0", after=after), 600.0)

    for size in (1, 10, 100, 1000, 10_000):
        now = cluster.engine.barrier(TIMEOUT).wait()[0]
        waiting += [watch(number, now) for number in range(len(waiting), size)]
        cluster.engine.ask(Kind.QUERY, key_query(b"k"), TIMEOUT).wait()  # the node has read all of them

        def change(size: int = size, waiting: list[Any] = waiting) -> None:
            number = random.randrange(size)
            revision = cluster.engine.propose(commands.put(f"watched/{number}", b""), TIMEOUT).wait()[0]
            waiting[number].wait()
            waiting[number] = watch(number, revision)

        yield cluster.timed(size, change, 1.5)


def waiters(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """An operation is a hand-over of one lock: the holder releases it, and the next waiter runs."""
    cluster = Cluster(folder, stack)

    async def hand_over(size: int) -> Figures:
        row: Figures = {"size": size}
        acquired_at: list[float] = []
        async with quorate.aio.connect(cluster.url, timeout=TIMEOUT) as client:
            first = client.lock(f"lock-{size}")
            await first.acquire()

            async def wait() -> None:
                async with client.lock(f"lock-{size}", timeout=4 * TIMEOUT):
                    acquired_at.append(time.perf_counter())

            tasks = [asyncio.ensure_future(wait()) for _ in range(size)]
            while len(await first.waiters()) < min(size, 99):  # it lists only the first waiters
                await asyncio.sleep(0.01)
            await client.put("barrier", b"")  # commits after the requests of all waiters

            start = time.perf_counter()
            with cluster.figures(row, lambda: len(acquired_at)):
                await first.release()
                await asyncio.gather(*tasks)
            return {
                **row,
                "p50_us": median([b - a for a, b in zip([start, *acquired_at], acquired_at, strict=False)]) * 1e6,
            }

    for size in (1, 10, 100, 1000, 5000):
        yield asyncio.run(hand_over(size))


def queue(folder: str, stack: ExitStack, in_hand: bool) -> Iterator[Figures]:
    cluster = Cluster(folder, stack)
    client = stack.enter_context(quorate.connect(cluster.url, timeout=TIMEOUT))
    jobs = client.queue("jobs")
    taken: list[Any] = []
    put = 0
    for size in (1, 10, 100, 1000, 3000):
        wanted = size + (2000 if in_hand else 0)
        jobs.put_many([bytes(100)] * (wanted - put), timeout=TIMEOUT)
        put = max(put, wanted)
        if in_hand:
            with ThreadPoolExecutor(32) as threads:
                taken += threads.map(lambda _: jobs.get(), range(size - len(taken)))

        def take() -> None:
            item = jobs.get()
            assert item is not None
            item.reject()

        yield cluster.timed(size, take, 1.0)


def queue_length(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """An operation takes the first item and returns it."""
    return queue(folder, stack, False)


def items_in_hand(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """The same, while consumers hold the items at the front of the queue."""
    return queue(folder, stack, True)


# Groups and rings


def group(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """An operation lasts from the change of a member until the client's ring shows it."""
    cluster = Cluster(folder, stack)
    client = stack.enter_context(quorate.connect(cluster.url, timeout=TIMEOUT))
    member = encode_member(b"t", b"", 1.0, None)

    def key(number: int) -> str:
        return f".quorate/group/cache/m/member-{number:05}"

    joined = 0
    for size in (10, 100, 1000, 10_000):
        client.put_many([(key(number), member) for number in range(joined, size)], timeout=TIMEOUT)
        joined = size
        with client.ring("cache") as live:
            times = []
            cpu = time.process_time()
            for number in range(40):
                epoch, start = live.epoch, time.perf_counter()
                client.put(key(size // 2), encode_member(b"t", b"", 2.0 - number % 2, None))
                while live.epoch == epoch:
                    time.sleep(0.0001)
                times.append(time.perf_counter() - start)
            cpu = (time.process_time() - cpu) / len(times)
        yield {
            "size": size,
            "p50_us": median(times) * 1e6,
            "cpu_us": cpu * 1e6,
            "mib": sys.getsizeof(live.ring) / 2**20,
        }


def measure_ring(size: float, nodes: dict[str, float]) -> Figures:
    def median_seconds(work: Callable[[], object], count: int) -> float:
        times = []
        for _ in range(count):
            start = time.thread_time()
            work()
            times.append(time.thread_time() - start)
        return median(times)

    ring = Ring(nodes)
    generator = random.Random(1)
    numbers = array("Q", range(20_000))
    texts = ["".join(generator.choices(string.ascii_letters, k=16)) for _ in range(20_000)]
    return {
        "size": size,
        "lookup_ns": median_seconds(lambda: [ring[key] for key in texts], 9) / len(texts) * 1e9,
        "batch_ns": median_seconds(lambda: ring.index_many(numbers), 9) / len(numbers) * 1e9,
        "change_us": median_seconds(lambda: ring.with_weight("node-5", nodes["node-5"] + 1), 9) * 1e6,
        "build_us": median_seconds(lambda: Ring(nodes), 3) * 1e6,
        "mib": sys.getsizeof(ring) / 2**20,
    }


def ring_nodes(folder: str, stack: ExitStack) -> Iterator[Figures]:
    for size in (10, 100, 1000, 10_000, 60_000):
        yield measure_ring(size, {f"node-{number}": 1.0 for number in range(size)})


def ring_weights(folder: str, stack: ExitStack) -> Iterator[Figures]:
    """The size is the weight of each of 100 nodes."""
    for size in (1, 10, 100, 1000):
        yield measure_ring(size, {f"node-{number}": float(size) for number in range(100)})


RING_COLUMNS = {
    "lookup_ns": "look-up, ns",
    "batch_ns": "in a batch, ns",
    "change_us": "change a node, µs",
    "build_us": "build, µs",
    "mib": "memory, MiB",
}

MEASUREMENTS: dict[str, tuple[str, str, Callable[[str, ExitStack], Iterator[Figures]]]] = {
    "clients": ("clients", "puts of 100 bytes, at most 16 outstanding per 1,000 clients", clients),
    "members": ("members", "one put of 100 bytes at a time; the rate is for 256 outstanding", members),
    "value-size": ("bytes in a value", "one put at a time", value_size),
    "keys": ("keys", "one put of a random key at a time, in a cluster of one node", keys),
    "watches": ("watches, one per key", "from a put until its watch reports it", watches),
    "waiters": ("waiters of a lock", "one hand-over at a time", waiters),
    "queue-length": ("items in a queue", "take the first one and return it", queue_length),
    "items-in-hand": ("items held by consumers", "take the next one and return it", items_in_hand),
    "group": (
        "members of a group",
        "from a change until the client's ring shows it; the client's CPU and memory",
        group,
    ),
    "ring-nodes": ("nodes of a ring", "each with 160 points", ring_nodes),
    "ring-weights": ("weight of 100 nodes", "each with 160 points per unit of weight", ring_weights),
}


def format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def markdown(result: dict[str, Any]) -> str:
    left_out = ("p50_us", "rate") if result["busy"] else ()
    parts = [result["machine"]]
    for name, rows in result["rows"].items():
        size, operation, _ = MEASUREMENTS[name]
        columns = {key: title for key, title in {**COLUMNS, **RING_COLUMNS}.items() if key in rows[0]}
        columns = {key: title for key, title in columns.items() if key not in left_out}
        body = [[f"{row['size']:,.0f}", *(format_number(row[key]) for key in columns)] for row in rows]
        parts.append(f"**{size[0].upper()}{size[1:]}**: {operation}.\n\n{table([size, *columns.values()], body)}")
    return "\n\n".join(parts)


def plot(result: dict[str, Any], file: Path) -> None:
    """Draw each figure as a multiple of its value at the smallest size, which shows where costs start to grow."""
    if (plt := pyplot(font_size=8)) is None:
        return
    across = 4
    figure, grid = plt.subplots(-(-len(result["rows"]) // across), across, figsize=(11, 8), squeeze=False, sharey=True)
    colors = {"cpu_us": "#c0603a", "mib": "#8a8a8a", "lookup_ns": "#27496d", "change_us": "#c0603a"}
    if not result["busy"]:
        colors["p50_us"] = "#27496d"
    titles = {**COLUMNS, **RING_COLUMNS}
    for axes in grid.flat[len(result["rows"]) :]:
        axes.set_visible(False)
    for axes, (name, rows) in zip(grid.flat, result["rows"].items(), strict=False):
        for key, color in colors.items():
            if key in rows[0]:
                values = [row[key] / rows[0][key] for row in rows]
                label = titles[key].partition(",")[0]
                axes.plot([row["size"] for row in rows], values, "o-", color=color, markersize=3, label=label)
        if rows[-1]["size"] > 10 * rows[0]["size"]:
            axes.set_xscale("log")
        axes.set_yscale("log")
        axes.set_title(MEASUREMENTS[name][0], fontsize=9, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, fontsize=7)
    for row in grid:
        row[0].set_ylabel("multiple of the smallest size")
    save_plot(figure, file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, metavar="NAME", help=", ".join(MEASUREMENTS))
    parser.add_argument("--dir", default=None, help="where the nodes keep their data (default: a new folder here)")
    parser.add_argument(
        "--out",
        type=Path,
        default=None,
        help="folder for growth.md, growth.json and growth.svg; with --only, other rows stay",
    )
    parser.add_argument(
        "--busy", action="store_true", help="leave out latency and throughput, which other work on the machine distorts"
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--clients", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.clients:
        serve_clients(options.clients)
        return
    result: dict[str, Any] = {"machine": machine(options.dir or "."), "busy": options.busy, "rows": {}}
    if options.out is not None:
        options.out.mkdir(parents=True, exist_ok=True)
        stored = options.out / "growth.json"
        if options.only and stored.exists():
            result["rows"] = json.loads(stored.read_text())["rows"]
    with tempfile.TemporaryDirectory(prefix="bench-growth-", dir=options.dir or ".") as folder:
        for name in options.only or MEASUREMENTS:
            start = time.monotonic()
            with ExitStack() as stack:
                result["rows"][name] = list(MEASUREMENTS[name][2](folder, stack))
            print(f"{name}: {time.monotonic() - start:.0f} s", file=sys.stderr)
    if options.out is not None:
        stored.write_text(json.dumps(result, indent=1) + "\n")
        (options.out / "growth.md").write_text(markdown(result) + "\n")
        plot(result, options.out / "growth.svg")
    print(json.dumps(result) if options.json else markdown(result))
