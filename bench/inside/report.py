"""A limiter and a cache inside a request, next to `limits` on Redis and the client-side cache of redis-py.

The first three processes of the service each embed a node with a disk, and the others reach them over a socket. Redis
stores nothing on disk. redis-py's cache needs Redis 7.4 or later, and is left out with an older server.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from common.nodes import free_addresses
from common.output import machine, spread, table
from common.processes import MAIN, TIMEOUT, child, processor_seconds, receive, send, stop
from inside.service import BURST, RATE, serve
from quorate.testing.processes import reserve_port

type Process = subprocess.Popen[str]

PARTS = ("calls", "traffic", "invalidation", "idle")
KEYS = 1000
HITS = 1000
"""A second, in all processes together."""
WRITES = 60
NAMES = (f"name-{number}" for number in itertools.count())


@dataclass
class Fleet:
    """The processes of a service, and the server that they use."""

    processes: list[Process]
    server_pids: Sequence[int] = ()

    def first(self, count: int) -> Fleet:
        return Fleet(self.processes[:count], self.server_pids)

    def order(self, method: str, *arguments: Any) -> list[Any]:
        for process in self.processes:
            send(process, [method, arguments])
        return [receive(process) for process in self.processes]

    def microseconds(self) -> float:
        """Return the processor time of all processes so far."""
        return 1e6 * sum(map(processor_seconds, [*(process.pid for process in self.processes), *self.server_pids]))

    def cost_of[T](self, work: Callable[[], T]) -> tuple[T, float]:
        before = self.microseconds()
        return work(), self.microseconds() - before


def start_services(stack: ExitStack, places: list[dict[str, Any]]) -> list[Process]:
    processes = [stack.enter_context(child([MAIN, "inside", "--service", json.dumps(place)])) for place in places]
    for process in processes:
        receive(process)
    return processes


def start_quorate(stack: ExitStack, folder: str, count: int) -> Fleet:
    members = free_addresses()
    places = [{"members": members, "folder": folder, "name": name} for name in [*members, *[None] * (count - 3)]]
    return Fleet(start_services(stack, places[:3]) + start_services(stack, places[3:]))


def start_redis(stack: ExitStack, program: str, count: int) -> tuple[Fleet, str]:
    """Return the service and the version of its server."""
    import redis

    port = stack.enter_context(reserve_port()).getsockname()[1]
    server = subprocess.Popen(
        [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL
    )
    stack.callback(stop, server)
    fleet = Fleet(start_services(stack, [{"port": port}] * count), [server.pid])
    with redis.Redis("127.0.0.1", port, socket_timeout=TIMEOUT) as client:
        return fleet, client.info()["redis_version"]


def figure(rounds: Sequence[float]) -> str:
    form = ",.0f" if not rounds or abs(statistics.median(rounds)) >= 20 else ".2f"
    return spread(rounds, form)


def ratio(rounds: Sequence[float], others: Sequence[float]) -> str:
    return spread([ours / theirs for ours, theirs in zip(rounds, others, strict=False)], ".2f")


def ask(process: Process, method: str, *arguments: Any) -> Any:
    return Fleet([process]).order(method, *arguments)[0]


def print_calls(ours: Fleet, theirs: Fleet | None, has_cache: bool, options: argparse.Namespace) -> None:
    columns = {
        "threads": (ours.processes[1], "repeat"),
        "asyncio": (ours.processes[1], "repeat_in_task"),
        "socket": (ours.processes[-1], "repeat"),
    } | ({"Redis": (theirs.processes[0], "repeat")} if theirs else {})
    rows = []
    for keys in [KEYS] if options.main else [KEYS, 10 * KEYS]:
        times: dict[tuple[str, str], list[float]] = {}
        kinds = {"get": "a local `get`", "hit": "a limiter's hit", "cache": "a cache's hit"}
        for _, kind, column in itertools.product(range(options.rounds), kinds, columns):
            rounds = times.setdefault((kind, column), [])
            if (kind, column) != ("get", "socket") and (has_cache or (kind, column) != ("cache", "Redis")):
                process, method = columns[column]
                rounds.append(ask(process, method, kind, f"{column}-{keys}", keys))
        for kind, title in kinds.items():
            cells = [figure(times[kind, column]) for column in columns]
            ratios = [ratio(times[kind, face], times["get", face]) for face in ("threads", "asyncio")]
            rows.append([f"{title}, {keys:,} keys", *cells, *ratios])
        ours.order("begin_again")
    print("The processor time of a call in its caller, as the median in µs. Redis has no local `get`:\n")
    print(table(["call", *columns, "threads / `get`", "asyncio / `get`"], rows), end="\n\n", flush=True)


@dataclass
class Traffic:
    """The figures of each round."""

    costs: list[float]
    medians: list[float]
    commits: list[float]
    allowed: list[float]
    first_cost: float = 0.0


def measure_traffic(fleet: Fleet, keys: int, hits: int, warm_up: float, options: argparse.Namespace) -> Traffic:
    name, traffic, is_ours = next(NAMES), Traffic([], [], [], []), not fleet.server_pids

    def run(kind: str, seconds: float) -> tuple[list[dict[str, float]], float]:
        rate = hits / len(fleet.processes)
        reports, cost = fleet.cost_of(lambda: fleet.order("traffic", kind, name, keys, rate, seconds))
        return reports, cost / sum(report["calls"] for report in reports)

    baseline = statistics.median(run("nothing", options.seconds)[1] for _ in range(options.rounds))
    traffic.first_cost = run("limited hit", warm_up)[1] - baseline
    for _ in range(options.rounds):
        revision = ask(fleet.processes[0], "revision") if is_ours else 0
        reports, cost = run("limited hit", options.seconds)
        calls = sum(report["calls"] for report in reports)
        traffic.costs.append(cost - baseline)
        traffic.medians.append(statistics.median(report["median"] for report in reports))
        traffic.allowed.append(100 * sum(report["allowed"] for report in reports) / calls)
        if is_ours:
            traffic.commits.append(100 * (ask(fleet.processes[0], "revision") - revision - 1) / calls)
    return traffic


def print_traffic(ours: Fleet, theirs: Fleet | None, options: argparse.Namespace) -> None:
    few, many, long = 3, len(ours.processes), options.warm_up
    # In the last two, most keys reach a process so rarely that no warm-up of a few minutes would finish.
    cases = [(few, KEYS, HITS, long), (few, 10 * KEYS, 10 * HITS, long)]
    cases += [(few, 10 * KEYS, HITS, long / 4), (many, KEYS, HITS, long / 4)]
    rows, peers = [], {}
    for count, keys, hits, warm_up in cases[: 1 if options.main else None]:
        print(f"traffic: {count} processes, {keys} keys, {hits} hits a second", file=sys.stderr)
        traffic = measure_traffic(ours.first(count), keys, hits, warm_up, options)
        ours.order("begin_again")
        if theirs and count not in peers:
            peers[count] = measure_traffic(theirs.first(count), KEYS, HITS, options.seconds / 2, options).costs
        peer = peers.get(count, [])
        cells = [figure(traffic.costs), figure(peer), ratio(traffic.costs, peer)]
        cells += [f"{traffic.first_cost:,.0f} for {warm_up:g} s", figure(traffic.medians)]
        cells += [spread(traffic.commits, ".1f"), spread(traffic.allowed, ".1f")]
        rows.append([f"{count} processes, {keys:,} keys, {hits:,} hits a second", *cells])
    print(
        f"A limit of {RATE} a second with a burst of {BURST}, on keys with Zipf's distribution. The processor time of "
        f"a hit in all processes in µs, beyond that of the same service without a limiter. Redis has {KEYS:,} keys and "
        f"{HITS:,} hits a second:\n"
    )
    head = ["traffic", "Quorate", "Redis", "Quorate / Redis", "in the warm-up", "median wait, µs", "commits, %"]
    print(table([*head, "allowed, %"], rows), end="\n\n", flush=True)


def print_invalidation(ours: Fleet, options: argparse.Namespace) -> None:
    rows = []
    for count, keys in ((3, KEYS), (3, 10 * KEYS), (len(ours.processes), KEYS))[: 1 if options.main else None]:
        fleet = ours.first(count)
        fleet.order("fill_cache", keys)
        times: dict[str, list[float]] = {"put": [], "invalidate": []}
        costs: dict[str, list[float]] = {"put": [], "invalidate": []}
        for turn, kind in itertools.product(range(options.rounds), times):
            writer = fleet.processes[turn % 3]  # the leader's process, and each follower's
            median, cost = fleet.cost_of(lambda: ask(writer, "write", kind, WRITES))  # noqa: B023  # called at once
            times[kind].append(median)
            costs[kind].append(cost / WRITES)
        ours.order("begin_again")
        cells = [
            cell
            for rounds in (times, costs)
            for cell in (
                figure(rounds["invalidate"]),
                figure(rounds["put"]),
                ratio(rounds["invalidate"], rounds["put"]),
            )
        ]
        rows.append([f"{count} processes, {keys:,} keys", *cells])
    print("An invalidation next to a put, in µs: the median wait, and the processor time of all processes:\n")
    head = ["cache", "wait", "a put's", "wait in puts", "processor", "a put's processor", "processor in puts"]
    print(table(head, rows), end="\n\n", flush=True)


def print_idle(ours: Fleet, options: argparse.Namespace) -> None:
    nodes, clients = ours.first(3), Fleet(ours.processes[3:])
    kinds = {"nothing": "nothing", "watch": "a session and a watch", "limiter": "a limiter", "cache": "a cache"}
    rows = []
    for kind, title in kinds.items():
        clients.order("open_idle", kind)
        time.sleep(options.seconds / 2)
        own, of_nodes = [], []
        for _ in range(options.rounds):
            (_, cost), node_cost = nodes.cost_of(lambda: clients.cost_of(lambda: time.sleep(options.seconds)))
            own.append(cost / options.seconds / len(clients.processes))
            of_nodes.append(node_cost / options.seconds)
        clients.order("begin_again")
        rows.append([title, figure(own), figure(of_nodes)])
    print(f"The processor time in µs a second, while each of {len(clients.processes)} clients is idle with:\n")
    print(table(["idle", "a client", "all nodes"], rows), end="\n\n", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--main", action="store_true", help="only 3 processes and 1,000 keys: four minutes, not twelve")
    parser.add_argument("--processes", type=int, default=32, help="of the large service (default: 32)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of a round of traffic or of idleness (default: 3)")
    parser.add_argument("--warm-up", type=float, default=120, help="seconds of traffic before rounds (default: 120)")
    parser.add_argument("--redis", default="redis-server", help="the server's program (default: redis-server)")
    parser.add_argument("--no-redis", action="store_true", help="measure only Quorate")
    parser.add_argument("--dir", help="a folder on the disk to measure (default: that of temporary files)")
    parser.add_argument("--service", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.main:
        options.processes = 4
    if options.processes < 4:
        parser.error(f"invalid --processes {options.processes}: expected at least 4, because three embed a node")
    if not (options.service or options.no_redis or shutil.which(options.redis)):
        parser.error(f"cannot find {options.redis}: install it, or pass --no-redis")
    return options


def main() -> None:
    options = parse_options()
    if options.service:
        serve(options.service)
        return
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir))
        print(machine(folder), end="\n\n")
        ours, theirs, version = start_quorate(stack, folder, options.processes), None, "0"
        if not options.no_redis and {"calls", "traffic"} & set(options.only):
            theirs, version = start_redis(stack, options.redis, options.processes if "traffic" in options.only else 1)
            print(f"Redis {version}\n")
        if "calls" in options.only:
            print_calls(ours, theirs, tuple(map(int, version.split("."))) >= (7, 4), options)
        if "traffic" in options.only:
            print_traffic(ours, theirs, options)
        if "invalidation" in options.only:
            print_invalidation(ours, options)
        if "idle" in options.only:
            print_idle(ours, options)
