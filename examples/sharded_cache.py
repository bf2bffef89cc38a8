"""Shard a cache over several processes with consistent hashing, and show that few keys move when the processes change.

    quorate up -- python examples/sharded_cache.py

Each worker joins a group and publishes its address. Workers and clients all follow the hash ring of that group, so
finding the owner of a key needs no network request.

Two processes may briefly see different rings, so each request carries the epoch of the client's ring. A worker whose
ring is older waits for the update. A worker that does not own the key says so, and the client retries.

The script fills the cache, kills one worker, and then adds a new one. After the kill, only the dead worker's keys may
miss. After the join, only the keys that the new worker took over may miss.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import socket
import socketserver
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import TextIO

import quorate
from quorate.ring import Move, Ring

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
GROUP = "sharded-cache"
LEASE = 2.0  # seconds until an unresponsive worker leaves the ring
CATCH_UP_SECONDS = 1.0  # how long a worker waits for its ring to reach the client's epoch
TIMEOUT = 60.0

# The worker


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True


def run_worker(name: str, url: str) -> None:
    """Serve until killed. A request is the line "EPOCH KEY", and the reply is "hit", "miss" or "moved"."""
    cache: dict[str, str] = {}

    def owns(ring: Ring, key: str) -> bool:
        return name in ring and ring[key] == name  # after an outage, the ring may be empty

    def lookup(epoch: int, key: str) -> str:
        deadline = time.monotonic() + CATCH_UP_SECONDS
        while not owns(live_ring.ring, key):
            if live_ring.epoch >= epoch or time.monotonic() >= deadline:
                return "moved"
            time.sleep(0.001)
        if key in cache:
            return "hit"
        cache[key] = key.upper()  # a real cache would query its database here
        return "miss"

    def evict_moved_keys(old: Ring, new: Ring, moves: list[Move]) -> None:
        if any(move.source == name for move in moves):
            for key in list(cache):
                if not owns(new, key):
                    del cache[key]

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            for line in self.rfile:
                epoch, key = line.decode().split()
                self.wfile.write(f"{lookup(int(epoch), key)}\n".encode())

    with Server(("127.0.0.1", 0), Handler) as server, quorate.connect(url) as client:
        client.wait_ready(math.inf)
        address = f"127.0.0.1:{server.server_address[1]}"
        with client.ring(GROUP) as live_ring, client.group(GROUP).join(name, address.encode(), lease=LEASE):
            live_ring.on_change(evict_moved_keys)
            server.serve_forever()


# The client


class CacheClient:
    """Sends each request to the worker that owns the key."""

    def __init__(self, client: quorate.Client, live_ring: quorate.LiveRing) -> None:
        self.group = client.group(GROUP)
        self.live_ring = live_ring
        self.connections: dict[str, TextIO] = {}

    def get(self, key: str) -> tuple[str, bool]:
        """Look up a key. Return the worker that answered, and whether it was a hit."""
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            ring = self.live_ring.ring  # a snapshot, so that the owner and the epoch match
            owner = ring[key] if len(ring) else ""
            reply = self._request(owner, f"{ring.epoch} {key}\n")
            if reply in ("hit", "miss"):
                return owner, reply == "hit"
            time.sleep(0.002)  # the owner is dead or the key has moved; retry when the ring has changed
        raise SystemExit(f"no worker answers for {key!r}: {self.live_ring}")

    def close(self) -> None:
        for worker in list(self.connections):
            self._disconnect(worker)

    def _request(self, worker: str, line: str) -> str:
        """Return the worker's reply, or an empty string if it cannot be reached."""
        try:
            if worker not in self.connections:
                addresses = {member.name: member.data.decode() for member in self.group.members()}
                host, _, port = addresses[worker].rpartition(":")
                with socket.create_connection((host, int(port)), timeout=TIMEOUT) as sock:
                    self.connections[worker] = sock.makefile("rw")  # the file keeps the connection open
            connection = self.connections[worker]
            connection.write(line)
            connection.flush()
            return connection.readline().strip()
        except OSError, KeyError, quorate.NoQuorum, quorate.Indeterminate:
            self._disconnect(worker)
            return ""

    def _disconnect(self, worker: str) -> None:
        if connection := self.connections.pop(worker, None):
            with contextlib.suppress(OSError):
                connection.close()


# The driver: this part starts and kills workers, and checks which keys miss.


def start_worker(name: str, url: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, __file__, "--worker", name, "--url", url])


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {description}")
        time.sleep(0.005)


def read_all(cache: CacheClient, keys: list[str]) -> dict[str, str]:
    """Read every key and print a summary. Return the keys that missed, each with the worker that loaded it."""
    misses = {}
    for key in keys:
        worker, is_hit = cache.get(key)
        if not is_hit:
            misses[key] = worker
    by_worker = ", ".join(f"{count} on {worker}" for worker, count in sorted(Counter(misses.values()).items()))
    print(f"    read {len(keys)} keys; misses: {by_worker or 'none'}")
    return misses


def moved_keys(keys: list[str], old: Ring, new: Ring) -> dict[str, str]:
    """Return the keys whose owner differs between two rings, each with its new owner."""
    return {key: new[key] for key in keys if old[key] != new[key]}


def run(client: quorate.Client, url: str, worker_count: int, key_count: int) -> bool:
    """Run the demonstration, and return whether only the expected keys moved and missed."""
    keys = [f"key-{number}" for number in range(key_count)]
    names = [f"worker-{number}" for number in range(1, worker_count + 1)]
    processes = {name: start_worker(name, url) for name in names}
    try:
        with client.ring(GROUP) as live_ring, contextlib.closing(CacheClient(client, live_ring)) as cache:
            wait_until(lambda: set(live_ring.ring) == set(names), "the workers to join")
            print(f"{worker_count} workers joined (epoch {live_ring.epoch})")
            read_all(cache, keys)
            is_warm = not read_all(cache, keys)

            victim, old_ring = names[1], live_ring.ring
            started = time.monotonic()
            processes[victim].kill()
            wait_until(lambda: victim not in live_ring, f"{victim} to leave")
            seconds = time.monotonic() - started
            print(f"killed {victim}, which left the ring after {seconds:.2f} s (epoch {live_ring.epoch})")
            orphaned = {key: live_ring[key] for key in keys if old_ring[key] == victim}
            is_kill_minimal = read_all(cache, keys) == moved_keys(keys, old_ring, live_ring.ring) == orphaned

            newcomer, old_ring = f"worker-{worker_count + 1}", live_ring.ring
            processes[newcomer] = start_worker(newcomer, url)
            wait_until(lambda: newcomer in live_ring, f"{newcomer} to join")
            print(f"{newcomer} joined (epoch {live_ring.epoch})")
            taken_over = {key: newcomer for key in keys if live_ring[key] == newcomer}
            is_join_minimal = read_all(cache, keys) == moved_keys(keys, old_ring, live_ring.ring) == taken_over

            return is_warm and is_kill_minimal and is_join_minimal
    finally:
        for process in processes.values():
            process.kill()
            process.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    parser.add_argument("--workers", type=int, default=4, help="number of workers (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=2000, help="number of keys (default: %(default)s)")
    parser.add_argument("--worker", help=argparse.SUPPRESS)  # set by the driver
    args = parser.parse_args()
    if args.worker:
        run_worker(args.worker, args.url)
        return 0
    if args.workers < 2:
        parser.error(f"invalid --workers {args.workers}: expected at least 2, because one is killed")

    with quorate.connect(args.url, timeout=TIMEOUT) as client:
        ok = run(client, args.url, args.workers, args.keys)
    print("OK: only the keys that had to move were reloaded" if ok else "FAILED: other keys were reloaded too")
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
