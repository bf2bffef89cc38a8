"""A cluster that runs itself: `python -m bench autopilot`.

Measures how soon nodes with `peers` found a cluster and replace a lost volume, whether calls fail while six of nine
stop at once, and what puts and idle nodes cost next to nodes with `members`. Exits with 1 if a call has failed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import quorate
from common.nodes import asyncio_client, url_of
from common.output import machine, spread, table
from common.processes import TIMEOUT, child, processor_seconds, receive, send
from common.workloads import VALUE, flood_with_tasks
from operations import replica
from quorate.testing.processes import reserve_port

SETTINGS = ("peers", "members")
FOUNDING = "three nodes are ready, after the last start"
LOST_VOLUME = "a node that has lost its volume votes again, with 1,000 keys"
SCALINGS = ("any six stop", "all five voters and a spare stop")
CALLERS = ("over sockets", "through the three nodes that stay")
WINDOWS = {"puts a second, one at a time": 1, "puts a second, 64 at a time": 64}
IDLE = ("an idle leader, % of a core", "an idle follower, % of a core")

Figures = defaultdict[tuple[str, ...], list[float]]


class Replicas:
    """Processes that each embed a node with default settings. ``setting`` says how they find each other."""

    def __init__(self, stack: ExitStack, folder: Path, setting: str) -> None:
        self.stack, self.folder, self.setting = stack, folder / setting, setting
        self.addresses: dict[str, str] = {}
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def grow(self, count: int) -> float:
        """Add nodes, and return the seconds from the last start until all are ready."""
        ports = [self.stack.enter_context(reserve_port()).getsockname()[1] for _ in range(count)]
        addresses = {f"node-{port}": f"127.0.0.1:{port}" for port in ports}
        self.addresses |= addresses
        for name in addresses:
            self.start(name)
        start = time.perf_counter()
        for name in addresses:
            receive(self.processes[name])
        return time.perf_counter() - start

    def start(self, name: str) -> None:
        others = self.addresses if self.setting == "members" else list(self.addresses.values())
        own = {"name": name, "listen": self.addresses[name], "data_dir": str(self.folder / name)}
        command = [replica.__file__, json.dumps({**own, self.setting: others})]
        self.processes[name] = self.stack.enter_context(child(command))
        self.stack.callback(self.processes[name].kill)

    def stop(self, names: Iterable[str]) -> None:
        """Stop nodes in order, all at once."""
        processes = {name: self.processes.pop(name) for name in names}
        for process in processes.values():
            assert process.stdin is not None
            process.stdin.close()
        for name, process in processes.items():
            process.wait(TIMEOUT)
            del self.addresses[name]

    def members(self) -> list[quorate.Member]:
        with quorate.connect(url_of(self.addresses), timeout=TIMEOUT) as client:
            return list(client.members())


def measure_idle(clusters: list[Replicas], seconds: float, figures: Figures) -> None:
    nodes = {
        cluster.processes[member.name].pid: (IDLE[not member.leader], cluster.setting)
        for cluster in clusters
        for member in cluster.members()
    }
    time.sleep(1.0)  # a new leader looks at its members more often
    before = {pid: processor_seconds(pid) for pid in nodes}
    time.sleep(seconds)
    for pid, title in nodes.items():
        figures[title].append(100 * (processor_seconds(pid) - before[pid]) / seconds)


async def puts_per_second(cluster: Replicas, window: int, seconds: float) -> float:
    async with asyncio_client(url_of(cluster.addresses)) as client:
        samples = await flood_with_tasks(client.put, window, seconds)
    return len(samples.times) / samples.elapsed


def lose_volume(cluster: Replicas) -> float:
    """Kill the leader, and start it again without its data. Return the seconds from the kill until it votes."""
    with quorate.connect(url_of(cluster.addresses), timeout=TIMEOUT) as client:
        client.put_many([(f"stored/{number}", VALUE) for number in range(1000)])
    name = next(member.name for member in cluster.members() if member.leader)
    start = time.perf_counter()
    cluster.processes[name].kill()
    cluster.processes[name].wait()
    shutil.rmtree(cluster.folder / name)
    cluster.start(name)
    assert receive(cluster.processes[name]) == "voter"
    return time.perf_counter() - start


def scale_in(cluster: Replicas, scaling: str, rng: random.Random, figures: Figures) -> None:
    """Grow to nine nodes, and stop six of them under load."""
    cluster.grow(6)
    staying = rng.sample([member.name for member in cluster.members() if scaling == SCALINGS[0] or not member.voter], 3)
    with quorate.connect(url_of(cluster.addresses)) as client:
        caller = replica.Caller(client)
        for name in staying:
            send(cluster.processes[name], "begin")
        time.sleep(0.3)
        start = time.perf_counter()
        cluster.stop(cluster.processes.keys() - staying)
        figures[scaling,].append(time.perf_counter() - start)
        time.sleep(0.5)
        for name in staying:
            send(cluster.processes[name], "end")
        reports = [caller.finish()], [receive(cluster.processes[name]) for name in staying]
    for title, group in zip(CALLERS, reports, strict=True):
        for figure in "calls", "failed":
            figures[scaling, title, figure].append(sum(report[figure] for report in group))
        figures[scaling, title, "longest"].append(1000 * max(report["longest"] for report in group))
    assert {member.name for member in cluster.members() if member.voter} == set(staying)


def measure_round(options: argparse.Namespace, number: int, figures: Figures) -> None:
    with tempfile.TemporaryDirectory(prefix="bench-autopilot-", dir=options.dir) as folder, ExitStack() as stack:
        peers, members = (Replicas(stack, Path(folder), setting) for setting in SETTINGS)
        figures[FOUNDING,].append(peers.grow(3))
        members.grow(3)
        measure_idle([peers, members], options.idle_seconds, figures)
        for title, window in WINDOWS.items():
            for cluster in peers, members, members, peers:
                figures[title, cluster.setting].append(asyncio.run(puts_per_second(cluster, window, options.seconds)))
        members.stop(list(members.processes))
        figures[LOST_VOLUME,].append(lose_volume(peers))
        for scaling in SCALINGS:
            scale_in(peers, scaling, random.Random(number), figures)


def render(figures: Figures) -> str:
    times = [[title, spread(figures[title,], ".2f")] for title in (FOUNDING, LOST_VOLUME)]
    times += [[f"of nine nodes, {title}", spread(figures[title,], ".2f")] for title in SCALINGS]
    calls = [
        [f"{scaling}; {title}", *(spread(figures[scaling, title, name]) for name in ("calls", "failed", "longest"))]
        for scaling in SCALINGS
        for title in CALLERS
    ]
    costs = [
        [title, *(spread(figures[title, setting], ".2f" if title in IDLE else ",.0f") for setting in SETTINGS)]
        for title in (*WINDOWS, *IDLE)
    ]
    parts = [
        "Each node is embedded in a process of its own, with default settings. Times include Python's start or exit.",
        table(["with `peers`", "seconds"], times),
        table(["from nine nodes to three", "calls", "failed", "longest, ms"], calls),
        table(["three nodes", *(f"`{setting}`" for setting in SETTINGS)], costs),
    ]
    return "\n\n".join(parts)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.5, help="length of each measurement of puts")
    parser.add_argument("--idle-seconds", type=float, default=5.0, help="a leader asks all nodes every five seconds")
    parser.add_argument("--dir", help="where the nodes keep their data (default: with temporary files)")
    options = parser.parse_args()
    print(machine(options.dir), end="\n\n", flush=True)
    figures: Figures = defaultdict(list)
    for number in range(options.rounds):
        measure_round(options, number, figures)
    print(render(figures))
    return int(any(sum(figures[scaling, title, "failed"]) for scaling in SCALINGS for title in CALLERS))
