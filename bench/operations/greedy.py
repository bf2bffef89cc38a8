"""An honest client beside a greedy one: `python bench/greedy.py`.

Three nodes with a secret (`quorate serve`), and a grant for each client. The honest client puts one small value after
the other: alone, and while another process keeps as many requests under way as it can. Prints Markdown, or with --json
one object.
"""

from __future__ import annotations

import argparse
import json
import select
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import quorate
from beside import answer, child, machine, table
from clients import singly
from quorate.client.native import NativeBackend
from quorate.store import commands
from tls import PATIENCE, Nodes

GREEDS = {
    "8,192 puts of 100 B at a time": (8192, 100, 50_000),
    "64 puts of 1 MB at a time": (64, 1_000_000, 200),
    "32 reads of 10,000 keys at a time": (32, 0, 64),
}
"""What the greedy client does: requests at a time, bytes of a value (0: it reads), requests in one go."""
ALONE = "nothing"


def be_greedy(what: str, url: str, secret: str) -> None:
    """Send requests until standard input ends, and print a line when the first ones are answered."""
    window, size, count = GREEDS[what]
    with quorate.connect(url, secret=secret, timeout=PATIENCE) as client, ThreadPoolExecutor(window) as readers:
        backend = client._core.backend
        assert isinstance(backend, NativeBackend)
        if not size:
            client.put_many([(f"greedy/{number}", bytes(100)) for number in range(10_000)])
        puts = [commands.put(f"greedy/{number}", bytes(size)) for number in range(16)]
        begun = False
        while not select.select([sys.stdin], [], [], 0)[0]:
            if size:
                backend.load(puts, count=count, window=window, timeout=PATIENCE)
            else:
                list(readers.map(lambda _: len(client.range(prefix="greedy/")), range(count)))
            if not begun:
                print(json.dumps("begun"), flush=True)
                begun = True


def measure(options: argparse.Namespace) -> dict[str, Any]:
    found: dict[str, list[dict[str, float]]] = {what: [] for what in (ALONE, *GREEDS)}
    with tempfile.TemporaryDirectory(prefix="bench-greedy-", dir=options.dir or ".") as folder, ExitStack() as stack:
        key, grants = Path(folder) / "cluster.key", {name: f"{folder}/{name}.key" for name in ("honest", "greedy")}
        secret = [sys.executable, "-m", "quorate", "secret"]
        subprocess.run([*secret, "new", key], check=True, capture_output=True)
        for name, grant in grants.items():
            rights = ["--write", "key-" if name == "honest" else "greedy/"]
            subprocess.run(
                [*secret, "grant", name, "--secret", key, *rights, "-o", grant], check=True, capture_output=True
            )
        nodes = Nodes(stack, folder, key)
        honest = stack.enter_context(quorate.connect(nodes.url, secret=grants["honest"], timeout=PATIENCE))
        singly(honest, 200)
        for _ in range(options.rounds):
            found[ALONE].append(singly(honest, options.count))
            for what in GREEDS:
                with child([__file__, "--greedy", what, nodes.url, grants["greedy"]]) as greedy:
                    answer(greedy)
                    found[what].append(singly(honest, options.count))
    return {
        "machine": machine(),
        "rows": {
            what: {name: median(run[name] for run in runs) for name in ("p50_us", "p99_us")}
            for what, runs in found.items()
        },
    }


def shown(result: dict[str, Any]) -> str:
    alone = result["rows"][ALONE]
    rows = [
        [what, f"{row['p50_us']:,.0f}", f"{row['p99_us']:,.0f}", f"{row['p50_us'] / alone['p50_us']:.1f}"]
        for what, row in result["rows"].items()
    ]
    head = ["the other client keeps under way", "put of the honest one, p50 µs", "p99 µs", "p50 beside alone"]
    return f"{result['machine']}\n\n{table(head, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="puts of the honest client in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", default=None, help="where the nodes write (default: a new folder here)")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--greedy", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.greedy:
        be_greedy(*options.greedy)
        return
    result = measure(options)
    print(json.dumps(result) if options.json else shown(result))


if __name__ == "__main__":
    main()
