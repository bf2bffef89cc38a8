"""The cost of encryption: `python -m bench tls`.

Two clusters of three nodes, one with a secret and one without, take turns at the same work: single durable puts,
put_many, accepting or refusing connections, and idling. Each ratio is the figure with the secret divided by the one
without. Prints Markdown, or JSON with --json.
"""

from __future__ import annotations

import argparse
import json
import socket
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from common.nodes import ServedCluster, run_quorate
from common.output import machine, table
from common.processes import processor_seconds
from coordination.clients import batched_puts, single_puts
from quorate.engine._engine import Channel, Secret
from quorate.engine.addresses import parse_address
from quorate.errors import AccessDenied, ConfigError
from quorate.node.cluster.joining import ask_one


class Nodes:
    """Three nodes and a client."""

    def __init__(self, stack: ExitStack, folder: str, secret: Path | None) -> None:
        cluster = ServedCluster(stack, f"{folder}/{'plain' if secret is None else 'encrypted'}", secret)
        self.address = parse_address(cluster.addresses["a"])
        self.secret = None if secret is None else Secret(secret)
        self.processes = list(cluster.processes.values())
        self.client = stack.enter_context(cluster.connect())

    def rest(self, seconds: float) -> float:
        """Return the percent of a core that an idle node uses."""
        before = sum(processor_seconds(process.pid) for process in self.processes)
        time.sleep(seconds)
        return 100 * (sum(processor_seconds(process.pid) for process in self.processes) - before) / seconds / 3

    def connections(self, count: int, secret: Secret | None) -> float:
        """Return the first node's processor time per connection in µs. A wrong ``secret`` makes the node refuse."""
        before = processor_seconds(self.processes[0].pid)
        for _ in range(count):
            if secret is None or secret is self.secret:
                ask_one(self.address, secret, 20.0)
                continue
            with socket.create_connection((self.address.host, self.address.port)) as connection:
                try:
                    Channel(secret, connection).send(b"x", time.monotonic() + 20.0)
                except AccessDenied, ConfigError, OSError:
                    continue
            raise SystemExit("a wrong secret was accepted")
        return (processor_seconds(self.processes[0].pid) - before) / count * 1e6


def measure(options: argparse.Namespace) -> dict[str, Any]:
    results: dict[str, list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-tls-", dir=options.dir or ".") as folder, ExitStack() as stack:
        keys = [Path(folder) / name for name in ("cluster.key", "other.key")]
        for key in keys:
            run_quorate("secret", "new", key)
        plain, secure, other = Nodes(stack, folder, None), Nodes(stack, folder, keys[0]), Secret(keys[1])
        for nodes in (plain, secure):
            batched_puts(nodes.client, 40_000, 4000)
        for number in range(options.rounds):
            turns = (plain, secure) if number % 2 else (secure, plain)
            one = {nodes: single_puts(nodes.client, options.count) for nodes in turns}
            batch = {nodes: batched_puts(nodes.client, 100 * options.count, 4000) for nodes in turns}
            accepted = {nodes: nodes.connections(500, nodes.secret) for nodes in turns}
            rows = {
                "durable put, one at a time, p50 in µs": (one[plain]["p50_us"], one[secure]["p50_us"]),
                "put_many of 4,000, puts/s": (batch[plain]["rate"], batch[secure]["rate"]),
                "accepted connection, µs of the node's processor": (accepted[plain], accepted[secure]),
                "connection with a wrong secret, against an accepted plain one": (
                    accepted[plain],
                    secure.connections(500, other),
                ),
                "an idle node, % of a core": (plain.rest(options.rest), secure.rest(options.rest)),
            }
            for title, pair in rows.items():
                results.setdefault(title, []).append(pair)
    return {
        "machine": machine(options.dir or "."),
        "rows": {
            title: {
                "plain": median(pair[0] for pair in pairs),
                "secret": median(pair[1] for pair in pairs),
                "ratio": median(pair[1] / pair[0] for pair in pairs if pair[0]),
            }
            for title, pairs in results.items()
        },
    }


def render(result: dict[str, Any]) -> str:
    rows = [
        [title, f"{row['plain']:,.4g}", f"{row['secret']:,.4g}", f"{row['ratio']:.2f}"]
        for title, row in result["rows"].items()
    ]
    return f"{result['machine']}\n\n{table(['', 'without', 'with a secret', 'ratio'], rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="single puts in each round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rest", type=float, default=3.0, help="idle seconds in each round")
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else render(result))
