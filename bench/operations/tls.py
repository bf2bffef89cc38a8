"""What a secret costs: `python bench/tls.py`.

Two clusters of three nodes side by side (`quorate serve`), one with a secret and one without, do the same work in
turns: durable puts one after the other, put_many, connections that are refused or taken, and nothing at all. Prints
Markdown, or with --json one object. Each ratio is the figure with the secret divided by the one without.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import quorate
from beside import machine, processor_seconds, table
from clients import many, singly
from cluster import free_ports
from quorate.engine._engine import Channel, Secret
from quorate.engine.addresses import parse_address
from quorate.errors import AccessDenied, ConfigError
from quorate.node.joining import ask_one
from rest import ended

PATIENCE = 60.0


class Nodes:
    """Three nodes and a client."""

    def __init__(self, stack: ExitStack, folder: str, secret: Path | None) -> None:
        members = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
        self.address = parse_address(members["a"])
        self.secret = None if secret is None else Secret(secret)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        listed = ",".join(f"{name}={address}" for name, address in members.items())
        self.processes = []
        for name in members:
            command = ["serve", "--name", name, "--members", listed, "--data-dir", f"{folder}/{secret is None}-{name}"]
            command += ["--log-level", "error", *([] if secret is None else ["--secret", str(secret)])]
            self.processes.append(subprocess.Popen([sys.executable, "-m", "quorate", *command], env=environment))
            stack.callback(ended, self.processes[-1])
        self.url = f"quorate://{','.join(members.values())}"
        self.client = stack.enter_context(quorate.connect(self.url, timeout=PATIENCE, secret=secret))
        self.client.wait_ready(PATIENCE)

    def rest(self, seconds: float) -> float:
        """Per cent of a core that a node takes."""
        before = sum(processor_seconds(each.pid) for each in self.processes)
        time.sleep(seconds)
        return 100 * (sum(processor_seconds(each.pid) for each in self.processes) - before) / seconds / 3

    def connections(self, count: int, secret: Secret | None) -> float:
        """Microseconds of the first node's processor for a connection with a hello, or for one that is refused."""
        before = processor_seconds(self.processes[0].pid)
        for _ in range(count):
            if secret is None or secret is self.secret:
                ask_one(self.address, secret, 20.0)
                continue
            with socket.create_connection((self.address.host, self.address.port)) as connection:
                try:
                    Channel(secret, connection).send(b"x", time.monotonic() + 20.0)
                except (AccessDenied, ConfigError, OSError):
                    continue
            raise SystemExit("a wrong secret was accepted")
        return (processor_seconds(self.processes[0].pid) - before) / count * 1e6


def measure(options: argparse.Namespace) -> dict[str, Any]:
    found: dict[str, list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-tls-", dir=options.dir or ".") as folder, ExitStack() as stack:
        keys = [Path(folder) / name for name in ("cluster.key", "other.key")]
        for key in keys:
            subprocess.run(
                [sys.executable, "-m", "quorate", "secret", "new", str(key)], check=True, capture_output=True
            )
        plain, secure, other = Nodes(stack, folder, None), Nodes(stack, folder, keys[0]), Secret(keys[1])
        for nodes in (plain, secure):
            many(nodes.client, 40_000, 4000)
        for round in range(options.rounds):
            turns = (plain, secure) if round % 2 else (secure, plain)
            one = {nodes: singly(nodes.client, options.count) for nodes in turns}
            batch = {nodes: many(nodes.client, 100 * options.count, 4000) for nodes in turns}
            taken = {nodes: nodes.connections(500, nodes.secret) for nodes in turns}
            rows = {
                "durable put, one after the other, p50 in µs": (one[plain]["p50_us"], one[secure]["p50_us"]),
                "put_many of 4,000, puts/s": (batch[plain]["rate"], batch[secure]["rate"]),
                "connection that is taken, µs of the node": (taken[plain], taken[secure]),
                "connection with a wrong secret, beside a plain one that is taken": (
                    taken[plain],
                    secure.connections(500, other),
                ),
                "a node at rest, % of a core": (plain.rest(options.rest), secure.rest(options.rest)),
            }
            for what, pair in rows.items():
                found.setdefault(what, []).append(pair)
    return {
        "machine": machine(),
        "rows": {
            what: {
                "plain": median(pair[0] for pair in pairs),
                "secret": median(pair[1] for pair in pairs),
                "ratio": median(pair[1] / pair[0] for pair in pairs if pair[0]),
            }
            for what, pairs in found.items()
        },
    }


def shown(result: dict[str, Any]) -> str:
    rows = [
        [what, f"{row['plain']:,.4g}", f"{row['secret']:,.4g}", f"{row['ratio']:.2f}"]
        for what, row in result["rows"].items()
    ]
    return f"{result['machine']}\n\n{table(['', 'without', 'with a secret', 'ratio'], rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="puts one after the other in each round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rest", type=float, default=3.0, help="seconds of rest in each round")
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options)
    print(json.dumps(result) if options.json else shown(result))


if __name__ == "__main__":
    main()
