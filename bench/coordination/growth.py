"""How costs grow with the size of a cluster and of what it stores: `python bench/growth.py`.

Each measurement changes one size and leaves the rest alone: clients, members, value size, keys, watches, waiters of a
lock, items of a queue, members of a group, and the nodes and weights of a ring. All of them take about five minutes,
and `--only NAME` runs one. The nodes are processes of their own on one disk. Prints Markdown, or with --json one
object; --out writes both to a folder, with a plot.

The columns are medians. "CPU" is processor time of the leader for one operation, and "memory" is its resident memory;
for groups and rings, which live in the client, both are those of the client.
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
from typing import Any

import quorate
import quorate.aio
from beside import answer, child, machine, order, processor_seconds, resident_bytes, table
from cluster import PATIENT, free_ports
from quorate.client._client import NativeClient, load
from quorate.config import RaftConfig
from quorate.engine.messages import Kind, key_query, watch_request
from quorate.node.node import NativeNode
from quorate.recipes.group_view import encode_member
from quorate.ring import Ring
from quorate.store import commands

PATIENCE = 60.0
LEADER = RaftConfig(heartbeat_ms=50, election_timeout_min_ms=1000, election_timeout_max_ms=1400)
"""Longer than usual, so that thousands of clients on the same two cores cost it no election."""
CLIENTS_EACH = 1000
"""Clients of one process. Each of them has a thread and some descriptors."""
UNDER_WAY = 16
"""Puts of the clients of one process at a time. Thousands at once would measure how the system switches threads."""

Row = dict[str, float]
"""What was measured at one size: "size", and the columns that apply."""

COLUMNS = {
    "p50_us": "p50, µs",
    "rate": "a second",
    "cpu_us": "CPU, µs",
    "mib": "memory, MiB",
}


def median(times: list[float]) -> float:
    return sorted(times)[len(times) // 2]


class Cluster:
    """Nodes on this machine, of which the first leads."""

    def __init__(self, folder: str, stack: ExitStack, members: int = 3) -> None:
        home = stack.enter_context(tempfile.TemporaryDirectory(dir=folder))
        table = {id: ("abcdefg"[id - 1], f"127.0.0.1:{port}") for id, port in enumerate(free_ports(members), 1)}
        rows = json.dumps([[id, *table[id]] for id in table])
        nodes = [stack.enter_context(child([__file__, "--node", id, rows, home])) for id in table]
        self.leader = nodes[0].pid
        self.addresses = [address for _, address in table.values()]
        self.url = f"quorate://{','.join(self.addresses)}"
        self.engine = stack.enter_context(NativeClient(self.addresses))
        self.engine.wait_connected(PATIENCE)
        load(self.engine, [commands.put("warm", b"")], count=1000, window=16, timeout=PATIENCE)

    def put(self, key: str, value: bytes) -> None:
        self.engine.propose(commands.put(key, value), PATIENCE).wait()

    def rest(self) -> None:
        """Wait until the leader has done what it does in the background, such as a snapshot."""
        for _ in range(60):
            before = processor_seconds(self.leader)
            time.sleep(0.5)
            if processor_seconds(self.leader) - before < 0.05:
                return

    @contextmanager
    def figures(self, row: Row, count: Callable[[], int]) -> Iterator[None]:
        """Add to a row what the operations meanwhile cost the leader."""
        cpu, begin = processor_seconds(self.leader), time.perf_counter()
        yield
        row["rate"] = count() / (time.perf_counter() - begin)
        row["cpu_us"] = (processor_seconds(self.leader) - cpu) / count() * 1e6
        row["mib"] = resident_bytes(self.leader) / 2**20

    def timed(self, size: float, work: Callable[[], object], seconds: float) -> Row:
        """Do the same again and again."""
        row: Row = {"size": size}
        times: list[float] = []
        end = time.perf_counter() + seconds
        with self.figures(row, lambda: len(times)):
            while not times or time.perf_counter() < end:
                begin = time.perf_counter()
                work()
                times.append(time.perf_counter() - begin)
        return {**row, "p50_us": median(times) * 1e6}


def serve_node(id: int, members: dict[int, tuple[str, str]], folder: str) -> None:
    """Be a node until the standard input ends."""
    config = LEADER if id == 1 else PATIENT
    with NativeNode(members[id][0], id, members, data_dir=f"{folder}/{id}", config=config):
        sys.stdin.read()


# Clients and members


def serve_clients(addresses: list[str]) -> None:
    """Be many clients. Each line of the input opens more of them, or lets every one put for some seconds."""
    with ExitStack() as stack:
        sessions: list[Any] = []
        for line in sys.stdin:
            what, number = json.loads(line)
            if what == "open":
                for _ in range(number):  # one after the other, to spare the machine
                    sessions.append(
                        stack.enter_context(NativeClient(addresses)).client_session(PATIENCE, timeout=PATIENCE)
                    )
                    sessions[-1].opening.wait(PATIENCE)
                print(json.dumps(len(sessions)), flush=True)
                continue
            put = commands.put(f"clients/{os.getpid()}", bytes(100))
            waiting: deque[tuple[float, Any]] = deque()
            times = []
            end = time.perf_counter() + number
            for session in itertools.cycle(sessions):
                if len(waiting) == min(len(sessions), UNDER_WAY) or time.perf_counter() > end:
                    sent, pending = waiting.popleft()
                    pending.wait()
                    times.append(time.perf_counter() - sent)
                if time.perf_counter() < end:
                    waiting.append((time.perf_counter(), session.submit(put, PATIENCE)))
                elif not waiting:
                    break
            times.sort()
            print(json.dumps({"count": len(times), "times": times[:: len(times) // 1000 + 1]}), flush=True)


def clients(folder: str, stack: ExitStack) -> Iterator[Row]:
    cluster = Cluster(folder, stack)
    processes: list[Any] = []
    opened = 0
    for size in (1, 10, 100, 1000, 3000):
        while opened < size:
            if opened == CLIENTS_EACH * len(processes):
                processes.append(stack.enter_context(child([__file__, "--clients", *cluster.addresses])))
            more = min(size, CLIENTS_EACH * len(processes)) - opened
            order(processes[-1], ["open", more])
            answer(processes[-1])
            opened += more
        row: Row = {"size": size}
        told: list[Any] = []

        def count(told: list[Any] = told) -> int:
            return sum(each["count"] for each in told)

        with cluster.figures(row, count):
            for process in processes:
                order(process, ["put", 2.0])
            told += map(answer, processes)
        yield {**row, "p50_us": median([each for part in told for each in part["times"]]) * 1e6}


def members(folder: str, stack: ExitStack) -> Iterator[Row]:
    for size in (1, 3, 5, 7):
        with ExitStack() as own:
            cluster = Cluster(folder, own, size)
            row = cluster.timed(size, partial(cluster.put, "k", bytes(100)), 1.5)
            encoded = [commands.put(f"key-{number}", bytes(100)) for number in range(1000)]
            row["rate"] = load(cluster.engine, encoded, count=100_000, window=256, timeout=PATIENCE)["rate"]
            yield row


# What is stored


def value_size(folder: str, stack: ExitStack) -> Iterator[Row]:
    cluster = Cluster(folder, stack)
    for size in (100, 1000, 10_000, 100_000, 1_000_000):
        yield cluster.timed(size, partial(cluster.put, "k", bytes(size)), 1.5)


def keys(folder: str, stack: ExitStack) -> Iterator[Row]:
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
            done = load(cluster.engine, encoded, count=len(encoded), window=64, timeout=PATIENCE)
            assert not sum(done["failed"].values()), done
            stored = last
        cluster.rest()

        def put(size: int = size) -> None:
            cluster.put(f"key/{random.randrange(size):010}", bytes(100))

        yield cluster.timed(size, put, 1.5)


# Those who wait


def watches(folder: str, stack: ExitStack) -> Iterator[Row]:
    """Of a key each. An operation is a put, until the watch of its key has told of it."""
    cluster = Cluster(folder, stack)
    waiting: list[Any] = []

    def watch(number: int, after: int) -> Any:
        key = f"watched/{number}".encode()
        return cluster.engine.ask(Kind.WATCH, watch_request(key, key + b"\0", after=after), 600.0)

    for size in (1, 10, 100, 1000, 10_000):
        now = cluster.engine.barrier(PATIENCE).wait()[0]
        waiting += [watch(number, now) for number in range(len(waiting), size)]
        cluster.engine.ask(Kind.QUERY, key_query(b"k"), PATIENCE).wait()  # the node has read all of them

        def change(size: int = size, waiting: list[Any] = waiting) -> None:
            number = random.randrange(size)
            revision = cluster.engine.propose(commands.put(f"watched/{number}", b""), PATIENCE).wait()[0]
            waiting[number].wait()
            waiting[number] = watch(number, revision)

        yield cluster.timed(size, change, 1.5)


def waiters(folder: str, stack: ExitStack) -> Iterator[Row]:
    """Of one lock. An operation is a hand-over: the holder releases, and the next one runs."""
    cluster = Cluster(folder, stack)

    async def hand_over(size: int) -> Row:
        row: Row = {"size": size}
        got: list[float] = []
        async with quorate.aio.connect(cluster.url, timeout=PATIENCE) as client:
            first = client.lock(f"lock-{size}")
            await first.acquire()

            async def wait() -> None:
                async with client.lock(f"lock-{size}", timeout=4 * PATIENCE):
                    got.append(time.perf_counter())

            tasks = [asyncio.ensure_future(wait()) for _ in range(size)]
            while len(await first.waiters()) < min(size, 99):  # it names the first ones only
                await asyncio.sleep(0.01)
            await client.put("behind", b"")  # all who wait

            begin = time.perf_counter()
            with cluster.figures(row, lambda: len(got)):
                await first.release()
                await asyncio.gather(*tasks)
            return {**row, "p50_us": median([b - a for a, b in zip([begin, *got], got, strict=False)]) * 1e6}

    for size in (1, 10, 100, 1000, 5000):
        yield asyncio.run(hand_over(size))


def queue(folder: str, stack: ExitStack, in_hand: bool) -> Iterator[Row]:
    cluster = Cluster(folder, stack)
    client = stack.enter_context(quorate.connect(cluster.url, timeout=PATIENCE))
    jobs = client.queue("jobs")
    taken: list[Any] = []
    put = 0
    for size in (1, 10, 100, 1000, 3000):
        wanted = size + (2000 if in_hand else 0)
        jobs.put_many([bytes(100)] * (wanted - put), timeout=PATIENCE)
        put = max(put, wanted)
        if in_hand:
            with ThreadPoolExecutor(32) as threads:
                taken += threads.map(lambda _: jobs.get(), range(size - len(taken)))

        def take() -> None:
            item = jobs.get()
            assert item is not None
            item.reject()

        yield cluster.timed(size, take, 1.0)


def queue_length(folder: str, stack: ExitStack) -> Iterator[Row]:
    """An operation takes the first item and returns it."""
    return queue(folder, stack, False)


def items_in_hand(folder: str, stack: ExitStack) -> Iterator[Row]:
    """The same behind items that consumers work on."""
    return queue(folder, stack, True)


# Groups and rings


def group(folder: str, stack: ExitStack) -> Iterator[Row]:
    """An operation is a change, until the ring of the group shows it in the client."""
    cluster = Cluster(folder, stack)
    client = stack.enter_context(quorate.connect(cluster.url, timeout=PATIENCE))
    member = encode_member(b"t", b"", 1.0, None)

    def key(number: int) -> str:
        return f".quorate/group/cache/m/member-{number:05}"

    joined = 0
    for size in (10, 100, 1000, 10_000):
        client.put_many([(key(number), member) for number in range(joined, size)], timeout=PATIENCE)
        joined = size
        with client.ring("cache") as live:
            times = []
            cpu = time.process_time()
            for number in range(40):
                epoch, begin = live.epoch, time.perf_counter()
                client.put(key(size // 2), encode_member(b"t", b"", 2.0 - number % 2, None))
                while live.epoch == epoch:
                    time.sleep(0.0001)
                times.append(time.perf_counter() - begin)
            cpu = (time.process_time() - cpu) / len(times)
        yield {
            "size": size,
            "p50_us": median(times) * 1e6,
            "cpu_us": cpu * 1e6,
            "mib": sys.getsizeof(live.ring) / 2**20,
        }


def of_ring(size: float, nodes: dict[str, float]) -> Row:
    def spent(work: Callable[[], object], count: int) -> float:
        times = []
        for _ in range(count):
            begin = time.thread_time()
            work()
            times.append(time.thread_time() - begin)
        return median(times)

    ring = Ring(nodes)
    generator = random.Random(1)
    numbers = array("Q", range(20_000))
    texts = ["".join(generator.choices(string.ascii_letters, k=16)) for _ in range(20_000)]
    return {
        "size": size,
        "lookup_ns": spent(lambda: [ring[key] for key in texts], 9) / len(texts) * 1e9,
        "batch_ns": spent(lambda: ring.index_many(numbers), 9) / len(numbers) * 1e9,
        "change_us": spent(lambda: ring.with_weight("node-5", nodes["node-5"] + 1), 9) * 1e6,
        "build_us": spent(lambda: Ring(nodes), 3) * 1e6,
        "mib": sys.getsizeof(ring) / 2**20,
    }


def ring_nodes(folder: str, stack: ExitStack) -> Iterator[Row]:
    for size in (10, 100, 1000, 10_000, 60_000):
        yield of_ring(size, {f"node-{number}": 1.0 for number in range(size)})


def ring_weights(folder: str, stack: ExitStack) -> Iterator[Row]:
    """A hundred nodes of this weight."""
    for size in (1, 10, 100, 1000):
        yield of_ring(size, {f"node-{number}": float(size) for number in range(100)})


RING_COLUMNS = {
    "lookup_ns": "look-up, ns",
    "batch_ns": "in a batch, ns",
    "change_us": "change a node, µs",
    "build_us": "build, µs",
    "mib": "memory, MiB",
}

MEASUREMENTS: dict[str, tuple[str, str, Callable[[str, ExitStack], Iterator[Row]]]] = {
    "clients": ("clients", "they put 100 bytes in turn, up to 16 of a thousand clients at a time", clients),
    "members": ("members", "one put of 100 bytes at a time; the rate is that of 256 at a time", members),
    "value-size": ("bytes in a value", "one put at a time", value_size),
    "keys": ("keys", "one put of a random key at a time, in a cluster of one node", keys),
    "watches": ("watches, each of a key", "a put until the watch of its key tells of it", watches),
    "waiters": ("waiters of a lock", "one hand-over after the other", waiters),
    "queue-length": ("items in a queue", "take the first one and return it", queue_length),
    "items-in-hand": ("items in hand", "take the next one and return it", items_in_hand),
    "group": ("members of a group", "a change until the client's ring shows it; CPU and memory of the client", group),
    "ring-nodes": ("nodes of a ring", "each with 160 points", ring_nodes),
    "ring-weights": ("weight of 100 nodes", "each with 160 points for each unit of weight", ring_weights),
}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def markdown(result: dict[str, Any]) -> str:
    left_out = ("p50_us", "rate") if result["busy"] else ()
    parts = [result["machine"]]
    for name, rows in result["rows"].items():
        size, operation, _ = MEASUREMENTS[name]
        columns = {key: title for key, title in {**COLUMNS, **RING_COLUMNS}.items() if key in rows[0]}
        columns = {key: title for key, title in columns.items() if key not in left_out}
        body = [[f"{row['size']:,.0f}", *(number(row[key]) for key in columns)] for row in rows]
        parts.append(f"**{size[0].upper()}{size[1:]}**: {operation}.\n\n{table([size, *columns.values()], body)}")
    return "\n\n".join(parts)


def plot(result: dict[str, Any], file: Path) -> None:
    """Every figure as a multiple of the one at the smallest size, so that one look finds the knees."""
    import matplotlib

    matplotlib.use("svg")
    import matplotlib.pyplot as plt

    matplotlib.rcParams.update({"svg.hashsalt": "quorate", "svg.fonttype": "none", "font.size": 8})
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
    figure.tight_layout()
    figure.savefig(file, metadata={"Date": None})
    plt.close(figure)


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
    parser.add_argument("--node", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.node:
        id, table_of_members, folder = options.node
        serve_node(int(id), {each[0]: (each[1], each[2]) for each in json.loads(table_of_members)}, folder)
        return
    if options.clients:
        serve_clients(options.clients)
        return
    result: dict[str, Any] = {"machine": machine(), "busy": options.busy, "rows": {}}
    if options.out is not None:
        options.out.mkdir(parents=True, exist_ok=True)
        stored = options.out / "growth.json"
        if options.only and stored.exists():
            result["rows"] = json.loads(stored.read_text())["rows"]
    with tempfile.TemporaryDirectory(prefix="bench-growth-", dir=options.dir or ".") as folder:
        for name in options.only or MEASUREMENTS:
            begin = time.monotonic()
            with ExitStack() as stack:
                result["rows"][name] = list(MEASUREMENTS[name][2](folder, stack))
            print(f"{name}: {time.monotonic() - begin:.0f} s", file=sys.stderr)
    if options.out is not None:
        stored.write_text(json.dumps(result, indent=1) + "\n")
        (options.out / "growth.md").write_text(markdown(result) + "\n")
        plot(result, options.out / "growth.svg")
    print(json.dumps(result) if options.json else markdown(result))


if __name__ == "__main__":
    main()
