"""The cost of an idle cluster: `python -m bench rest`.

Runs three nodes with `quorate serve` and default settings, and reports the processor time and the resident memory of
each. With --keys, it measures again with that many keys of 16 bytes and values of 100 bytes, and times the restart of a
killed node. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from contextlib import ExitStack
from typing import Any

import quorate
from common.nodes import ServedCluster
from common.output import machine, table
from common.processes import TIMEOUT, processor_seconds, resident_bytes

VALUE = bytes(100)


def idle_cost(cluster: ServedCluster, seconds: float) -> dict[str, dict[str, float]]:
    """Return the percent of a core and the bytes of memory that each node uses."""
    nodes = cluster.processes
    before, start = {name: processor_seconds(node.pid) for name, node in nodes.items()}, time.monotonic()
    time.sleep(seconds)
    took = time.monotonic() - start
    return {
        name: {
            "percent": 100 * (processor_seconds(node.pid) - before[name]) / took,
            "resident_bytes": resident_bytes(node.pid),
        }
        for name, node in nodes.items()
    }


def restart(cluster: ServedCluster, leader: str) -> float:
    """Kill a follower, and return the seconds from its restart until it has caught up and answers."""
    nodes, members = cluster.processes, cluster.addresses
    name = next(member for member in members if member != leader)
    with quorate.connect(f"quorate://{members[leader]}/?follow=no", timeout=TIMEOUT) as client:
        commit = client.status()["commit"]
    nodes[name].kill()
    nodes[name].wait()
    start = time.perf_counter()
    cluster.start(name)
    with quorate.connect(f"quorate://{members[name]}/?follow=no", timeout=TIMEOUT) as client:
        client.wait_ready(TIMEOUT)
        took = time.perf_counter() - start
        status = client.status()
    assert status["name"] == name
    assert status["applied"] >= commit, "the follower answers before it has caught up"
    return took


def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, Any] = {"machine": machine(options.dir or "."), "seconds": options.seconds, "rows": {}}
    with tempfile.TemporaryDirectory(prefix="bench-rest-", dir=options.dir or ".") as folder, ExitStack() as stack:
        cluster = ServedCluster(stack, folder)
        with cluster.connect() as client:
            results["leader"] = next(member.name for member in client.members() if member.leader)
        time.sleep(options.settle)
        results["rows"]["nothing stored"] = idle_cost(cluster, options.seconds)
        if options.keys:
            with cluster.connect() as client:
                for first in range(0, options.keys, 10_000):
                    last = min(first + 10_000, options.keys)
                    client.put_many([(f"key/{number:012}", VALUE) for number in range(first, last)])
            time.sleep(options.settle)
            results["rows"][f"{options.keys:,} keys"] = idle_cost(cluster, options.seconds)
            results["restart_seconds"] = restart(cluster, results["leader"])
    return results


def render(result: dict[str, Any]) -> str:
    names = list(next(iter(result["rows"].values())))
    head = [f"idle for {result['seconds']:g} s"]
    head += [f"{name}{', leader' if name == result['leader'] else ''}: % of a core, MiB" for name in names]
    rows = [
        [title, *(f"{row[name]['percent']:.2f}, {row[name]['resident_bytes'] / 2**20:.1f}" for name in names)]
        for title, row in result["rows"].items()
    ]
    lines = [result["machine"], "", table(head, rows)]
    if "restart_seconds" in result:
        lines += ["", f"a killed follower is ready {result['restart_seconds']:.2f} s after its restart"]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="length of each measurement")
    parser.add_argument("--settle", type=float, default=3.0, help="seconds to wait before each measurement")
    parser.add_argument("--keys", type=int, default=0, help="store this many keys, and measure again")
    parser.add_argument("--dir", default=None, help="where the nodes keep their data (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
