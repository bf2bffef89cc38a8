"""A shared node under gunicorn, whose workers are recycled: `python -m bench recycling`.

One of five nodes with `peers` runs under `gunicorn -w2 --max-requests=10`. Measures how long requests take, and how
long they and the starts of workers wait for the node. Exits with 1 if the members have changed.
"""

from __future__ import annotations

import argparse
import http.client
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from common.output import machine, table
from common.processes import TIMEOUT
from operations.autopilot import Replicas
from quorate.engine.addresses import parse_address
from quorate.node.cluster.joining import exchange
from quorate.node.cluster.membership import OWN_VIEW, REQUEST_MEMBERS, Membership
from quorate.testing.processes import reserve_port

PROGRAM = """
import json, os, time, quorate

node = quorate.Node(shared=True, **{settings!r}).start()
start = time.perf_counter()
node.wait_ready(60)
until_ready = time.perf_counter() - start
client = node.client()


def app(environ, start_response):
    start = time.perf_counter()
    client.increment("visits")
    start_response("200 OK", [])
    return [json.dumps([time.perf_counter() - start, os.getpid(), until_ready]).encode()]
"""
SERVERS = ("-w2 --max-requests=10", "-w2 --max-requests=10 --preload")


def visit(listener: socket.socket) -> tuple[float, float, int, float]:
    """Return the seconds of a request and of its call to the node, the worker, and its seconds in `wait_ready()`."""
    start = time.perf_counter()
    connection = http.client.HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=TIMEOUT)
    try:
        connection.request("GET", "/")
        call, worker, until_ready = json.load(connection.getresponse())
    finally:
        connection.close()
    return time.perf_counter() - start, call, worker, until_ready


def configuration_index(cluster: Replicas) -> int:
    """Return the index of the entry that has last changed the members."""
    address = parse_address(next(iter(cluster.addresses.values())))
    _, members = exchange(address, None, REQUEST_MEMBERS, OWN_VIEW, TIMEOUT, "bench")
    return Membership.decode(members or b"").index


def measure(server_options: str, options: argparse.Namespace) -> list[str]:
    """Return a row of the table."""
    with tempfile.TemporaryDirectory(prefix="bench-recycling-", dir=options.dir) as folder, ExitStack() as stack:
        cluster = Replicas(stack, Path(folder), "peers")
        cluster.grow(4)
        port = stack.enter_context(reserve_port()).getsockname()[1]
        settings = {"peers": list(cluster.addresses.values()), "listen": f"127.0.0.1:{port}", "data_dir": "node"}
        Path(folder, "web.py").write_text(PROGRAM.format(settings=settings))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = f"-m gunicorn web:app {server_options} --log-level=error --bind=fd://{listener.fileno()}".split()
        server = stack.enter_context(
            subprocess.Popen([sys.executable, *command], cwd=folder, pass_fds=[listener.fileno()])
        )
        stack.callback(server.terminate)
        first_workers: set[int] = set()
        while len(first_workers) < 2 or sum(member.voter for member in cluster.members()) < 5:
            first_workers.add(visit(listener)[2])
            time.sleep(options.pause)
        index, visits = configuration_index(cluster), []
        for _ in range(options.requests):
            visits.append(visit(listener))
            time.sleep(options.pause)
        has_changed = configuration_index(cluster) != index
    requests, calls, workers, _ = zip(*visits, strict=True)
    waits = [until_ready for _, _, worker, until_ready in visits if worker not in first_workers]
    is_preloaded = "--preload" in server_options
    times = [statistics.median(requests), max(requests), max(calls), 0.0 if is_preloaded else max(waits, default=0.0)]
    cells = [f"{1000 * seconds:,.0f}" for seconds in times]
    return [f"`{server_options}`", str(len(set(workers))), *cells, "yes" if has_changed else "no"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=200)
    parser.add_argument("--pause", type=float, default=0.05, help="seconds between two requests")
    parser.add_argument("--dir", help="where the nodes keep their data (default: with temporary files)")
    options = parser.parse_args()
    print(machine(options.dir), end="\n\n", flush=True)
    rows = [measure(server_options, options) for server_options in SERVERS]
    times = ["median request", "longest request", "longest call", "longest `wait_ready()`"]
    print(table(["gunicorn", "workers", *(f"{title}, ms" for title in times), "members changed"], rows))
    return int(any(row[-1] == "yes" for row in rows))
